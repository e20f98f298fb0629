# shellcheck shell=bash disable=SC2034 # the steps use the variables
# What the steps share. Sourcing it changes to the root of the repository.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=/dev/null
source tests/processes.sh
scratch="${scratch:?}"

target="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
binaries="$target/debug"
shkv="$binaries/shkv"
tools="$(realpath -m "${SHKV_TOOLS:-$target/tools}")"
# Filters for ignored tests: those that mount a disk, and larger repetitions of tests that `cargo test` runs.
disk_tests=(faults:: full_disk::)
largest_tests=(hundred_nodes ten_thousand_)

# Succeeds in `.ci/run --all`.
runs_all() {
    [[ "${SHKV_TEST_ALL:-}" == true ]]
}

fail() {
    printf '%s: %s\n' "$0" "$*" >&2
    exit 1
}

# skip CHECK REASON
skip() {
    [[ "${CI:-}" != true ]] || grep -qx -- "$1" .ci/skips || fail "cannot check $1: $2"
    printf ' skipped  %s, because %s\n' "$1" "$2" | tee -a "${SHKV_CI_REPORT:-/dev/null}"
}

# Installs the programs of tests/tools, unless that version of the script has done so.
use_tools() {
    mkdir -p "$tools"
    (
        flock 9
        cmp -s tests/tools "$tools/installed-by" && exit
        timeout 1800 tests/tools "$tools"
        cp tests/tools "$tools/installed-by"
    ) 9>"$tools/lock"
    export SHKV_TOOLS="$tools"
}

# conda_create FOLDER PACKAGE...: installs packages of conda-forge. Steps take turns, because they share its cache.
conda_create() {
    mkdir -p "$tools"
    flock "$tools/lock" micromamba create --quiet --yes --channel conda-forge --prefix "$@" >/dev/null
}

# run_tests ARGUMENT...: runs end-to-end tests. Fails if the arguments select none.
run_tests() {
    # The default of .cargo/config.toml is too high for tests that run other programs: on two cores, four browsers
    # keep a server from starting. Steps with idle priority use the time that is left.
    RUST_TEST_THREADS=3 cargo test --workspace --locked --test it -- "$@" | tee "$scratch/tests"
    grep -q '^test result: ok\. [1-9]' "$scratch/tests" || fail "no test matches: $*"
}
