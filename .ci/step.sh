# shellcheck shell=bash disable=SC2034 # the steps use the variables
# What the steps share. Sourcing it changes to the root of the repository.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=/dev/null
source tests/processes.sh
scratch="${scratch:?}"

step="${0##*/}"
profile="${SHKV_CI_PROFILE:-dev}"
target="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
binaries="$target/${profile/dev/debug}"
shkv="$binaries/shkv"
tools="$(realpath -m "${SHKV_TOOLS:-$target/tools}")"
# The time that `.ci/run --search` gives this step; empty in other tiers.
search_secs="${SHKV_CI_SECS:-}"

# Prints its input now, and again in the summary.
report() {
    tee -a "${SHKV_CI_REPORT:-/dev/null}"
}

fail() {
    report <<<"$step: $*" >&2
    exit 1
}

# skip CHECK REASON
skip() {
    [[ "${CI:-}" != true ]] || grep -qx -- "$1" .ci/skips || fail "cannot check $1: $2"
    report <<<"skipped $1, because $2"
}

has_failed=false
trap 'clean_up; [[ "$has_failed" == false ]] || exit 1' EXIT

# check NAME PROGRAM...: runs one of several independent checks. If it fails, the step continues, and fails at its end.
check() {
    printf -- '-- %s\n' "$1"
    "${@:2}" && return
    has_failed=true
    report <<<"failed: $1" >&2
}

# share_of_search PARTS: prints one part of the seconds that this step has left. Never 0, which means no limit.
share_of_search() {
    local secs=$(((search_secs - SECONDS) / $1))
    echo $((secs > 0 ? secs : 1))
}

# use_tools [NAME...]: installs these tools of tests/tools, or all, unless they are installed.
use_tools() {
    mkdir -p "$tools"
    flock "$tools/lock" timeout --foreground 1800 tests/tools "$tools" "$@"
    export SHKV_TOOLS="$tools"
}

# conda_create FOLDER PACKAGE...: installs packages of conda-forge.
conda_create() {
    mkdir -p "$tools"
    flock "$tools/lock" micromamba create --quiet --yes --channel conda-forge --prefix "$@" >/dev/null
}

# Builds the binaries under test.
build() {
    cargo build --locked --profile "$profile"
    export SHKV_TEST_BINARY="$shkv"
    sync # otherwise the tests' own syncs wait until all that the compiler has written is on disk
}

# cargo_test ARGUMENT...: runs `cargo test --workspace`, and reports the tests that fail. Fails if none has run.
cargo_test() {
    if ! cargo test --workspace "$@" | tee "$scratch/tests"; then
        sed -n '/^failures:$/,/^$/s/^    /failed: /p' "$scratch/tests" | report
        return 1
    fi
    grep -q '^test result: ok\. [1-9]' "$scratch/tests" || fail "no test matches: $*"
}

# Prints the tests with `#[ignore = "step NAME: …"]` for this step. The harness shows reasons only for tests that it skips.
own_tests() {
    local harness=(cargo test --workspace --locked --test it --) ignored
    "${harness[@]}" --list --ignored | sed -n 's/: test$//p' >"$scratch/ignored"
    mapfile -t ignored <"$scratch/ignored"
    "${harness[@]}" --color never --exact "${ignored[@]}" 2>/dev/null |
        sed -n "s/^test \([^ ]*\) .* ignored, step $step: .*/\1/p"
}

# run_own_tests THREADS [ARGUMENT...]: runs the ignored tests of this step against the binary under test.
run_own_tests() {
    local names
    own_tests >"$scratch/own"
    mapfile -t names <"$scratch/own"
    ((${#names[@]} > 0)) || fail 'no ignored test names this step'
    build
    cargo_test --locked --no-fail-fast --test it -- --ignored --test-threads "$@" --exact "${names[@]}"
}
