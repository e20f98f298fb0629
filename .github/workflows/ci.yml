# Runs the gate for each change, and the full run and the search each night and for tags.
# Publishes a release for a version tag: docs/internals/releases.md.
# PyPI trusts this file by its name.
name: CI

on:
  pull_request:
  push:
    branches: [main]
    tags: ["v[0-9]*"]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch: # checks and builds a release, without publishing it

# The jobs that run code of the repository can only read it. The jobs that publish do not check it out.
permissions: {}

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash # with pipefail

jobs:
  check:
    name: .ci/run ${{ matrix.tier }}
    strategy:
      fail-fast: false
      matrix:
        # The gate has no option.
        tier: >-
          ${{ fromJSON((github.ref_type == 'tag' || github.event_name == 'schedule' || github.event_name == 'workflow_dispatch')
          && '["", "--full", "--search 60"]' || '[""]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240 # with an empty cache, the gate also builds all earlier releases
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the upgrade tests build earlier releases
          persist-credentials: false
      - name: Free disk space for the builds
        run: sudo rm -rf "${ANDROID_HOME:?}" /usr/share/dotnet /usr/share/swift /usr/local/.ghcup
      - name: Keep the builds of earlier releases
        if: ${{ !startsWith(matrix.tier, '--search') }}
        uses: actions/cache@v5
        with:
          path: target/releases/*/shkv
          key: releases-${{ hashFiles('tests/releases.txt') }}
          restore-keys: releases-
      - run: .github/ci-in-debian ${{ matrix.tier }}
      - name: Keep the inputs with which a fuzzer has failed
        if: failure() && startsWith(matrix.tier, '--search')
        uses: actions/upload-artifact@v7
        with:
          name: fuzz-inputs
          path: tests/fuzz/artifacts
          if-no-files-found: ignore
          overwrite: true

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Install Rust, and build
        run: |
          rustup toolchain install
          cargo build --locked
      - name: Put and get a row with cargo run -- up
        timeout-minutes: 5
        run: |
          cargo run -- up &
          server=$!
          until target/debug/shkv put city/zagreb HR; do
            kill -0 "$server"
            sleep 1
          done
          test "$(target/debug/shkv get city/zagreb)" = HR
          kill "$server"
          wait "$server"
      - run: cargo test --workspace

  build:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: packaging/check-tag "$GITHUB_REF_NAME"
      - name: Install Rust, QEMU to test the binary for arm64, and redis-benchmark for cli/pgo
        run: |
          rustup toolchain install
          sudo apt-get -qq update
          sudo apt-get -qq install --yes python3-venv qemu-user-static redis-tools
      - name: Run packaging/release
        run: |
          folder="$(packaging/release)"
          mv "$folder" release
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: release
          if-no-files-found: error

  github:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    needs: [check, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write # to create the release
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: release
      - name: Publish all files
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          (cd release && sha256sum --check SHA256SUMS)
          sed 's/^/    /' release/CONTENTS.txt >notes.md
          gh release create "$GITHUB_REF_NAME" release/* --verify-tag --notes-file notes.md \
            --title "shkv ${GITHUB_REF_NAME#v}"

  pypi:
    needs: github
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        project: [shkv, shkv-server]
    # PyPI refuses two pending publishers with the same workflow and environment.
    environment: pypi-${{ matrix.project }}
    permissions:
      id-token: write # for trusted publishing, which needs no stored token
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: release
      - name: Select the wheels of the project
        env:
          PROJECT: ${{ matrix.project }}
        run: |
          mkdir dist
          mv release/"${PROJECT//-/_}"-*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          skip-existing: true # so that the job can be repeated after a partial upload
