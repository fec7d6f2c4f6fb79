#!/bin/bash
# run.sh [ARGS...]: what `make test` does. It runs every test, or those that the arguments of `cargo test` select. It builds and installs
# only what these need. PROFILE may name a profile of cargo.
set -euo pipefail
cd "$(dirname "$0")/.."

# Tests wait for servers and time-outs longer than they compute. tests/support/admission.rs holds them back while the cores are busy.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((8 * $(getconf _NPROCESSORS_ONLN)))}

# Its time is that at which the last optimised build of everything began.
stamp=${CARGO_TARGET_DIR:-target}/tests-optimised

build_all() {
    mkdir -p "$(dirname "$stamp")"
    touch "$stamp.new"
    cargo test --profile "$PROFILE" --no-run
    if [ "$PROFILE" = test ]; then mv "$stamp.new" "$stamp"; fi
    tests/setup.sh --profile "$PROFILE"
}

# The timed tests come last, so that the load of the others is gone (tests/support/timed.rs).
run_all() {
    local timed status=0
    mapfile -t timed < <(grep -v -e '^#' -e '^$' tests/timed.txt)
    build_all
    cargo test --profile "$PROFILE" --no-fail-fast -- "${timed[@]/#/--skip=}" || status=$?
    cargo test --profile "$PROFILE" --no-fail-fast --tests -- "${timed[@]}" || status=$?
    return "$status"
}

# Whether the sources in the folder $1 can have a test with $2 in its name. Each word of a test's name stands somewhere in them.
may_have() {
    local word
    for word in ${2//:/ }; do
        grep -rqF --include='*.rs' --exclude-dir=.venv --exclude-dir=node_modules -e "$word" "$1" || return
    done
}

# Whether the arguments are one name, and perhaps flags for the test program.
is_one_name() {
    local flag
    [[ $1 != -* && ${2:---} = -- ]] || return
    for flag in "${@:3}"; do
        [[ $flag = -* ]] || return
    done
}

# Optimising the library takes minutes, which a few tests do not repay. So they use that build only while it is up to date.
quickest_profile() {
    if [ -e "$stamp" ] && [ -z "$(find src Cargo.toml Cargo.lock -newer "$stamp")" ]; then echo test; else echo dev; fi
}

run_some() {
    local targets=()
    if is_one_name "$@"; then
        if may_have src "$1"; then targets+=(--lib); fi
        if may_have tests "$1"; then targets+=(--test main); fi
        if may_have benches "$1"; then targets+=(--test bench_code); fi
        [ ${#targets[@]} -gt 0 ] || { echo "make test: no test has '$1' in its name" >&2 && return 1; }
    fi
    tests/setup.sh --profile "$PROFILE" "${targets[@]}" "$@"
    cargo test --profile "$PROFILE" "${targets[@]}" "$@"
}

case $* in
    '') PROFILE=${PROFILE:-test} run_all ;;
    --no-run) PROFILE=${PROFILE:-test} build_all ;;
    *) PROFILE=${PROFILE:-$(quickest_profile)} run_some "$@" ;;
esac
