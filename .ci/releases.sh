# shellcheck shell=bash disable=SC2034 # the steps use the variables
# What the steps with earlier releases share. Source it after step.sh.

# Has a folder for each release, named by its commit, with shkv or shkv.xz, and optionally data.tar.zst.
released="${SHKV_RELEASED:-../shared/released}"
mapfile -t commits < <(grep -o '^[0-9a-f]\+' tests/releases.txt)

# use_releases COMMIT...: provides $scratch/shkv-COMMIT, and lists the commits that have one in `releases`. Missing
# releases are built from the history of the repository if CI or SHKV_BUILD_RELEASES is true.
use_releases() {
    local commit binary built
    releases=()
    for commit in "$@"; do
        built="${target:?}/releases/$commit/shkv"
        binary="${scratch:?}/shkv-$commit"
        if [[ -f "$released/$commit/shkv" ]]; then
            cp "$released/$commit/shkv" "$binary"
        elif [[ -f "$released/$commit/shkv.xz" ]] && command -v xz >/dev/null; then
            xz -dc "$released/$commit/shkv.xz" >"$binary"
        elif [[ -f "$built" || "${CI:-}" == true || "${SHKV_BUILD_RELEASES:-}" == true ]]; then
            tests/build-release "$commit" "$target/releases"
            cp "$built" "$binary"
        else
            skip "the release $commit" 'its binary is missing; SHKV_BUILD_RELEASES=true builds it'
            continue
        fi
        chmod +x "$binary"
        releases+=("$commit")
    done
}
