#!/bin/bash
# run.sh [ARGS...]: what `make test` does. It runs every test, or those that the arguments of `cargo test` select. It builds and installs
# only what these need. The Makefile sets OPTIMIZED and UNOPTIMIZED.
set -euo pipefail
cd "$(dirname "$0")/.."

# Tests wait for servers and time-outs longer than they compute. tests/support/admission.rs holds them back while the cores are busy.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((8 * $(getconf _NPROCESSORS_ONLN)))}

read -ra optimized <<<"${OPTIMIZED:?}"
# Unit tests are compiled with their whole crate, and compute little. So they are never optimised.
read -ra unoptimized <<<"${UNOPTIMIZED-}"
# Some pause the clock, so cargo builds tokio and what uses it once more.
unit_tests=("${unoptimized[@]}" --lib --features=weft-txn/paused-time --config=profile.dev.package.{tokio,redis,combine}.opt-level=0)
# Its time is that at which the last optimised build began.
stamp=${CARGO_TARGET_DIR:-target}/optimized

# Starts a command in the background. Unlike with a plain `&`, Ctrl-C ends it.
beside() {
    (trap - INT && exec "$@") &
}

# Builds all but the unit tests, and installs what the tests need meanwhile.
build() {
    local status=0
    mkdir -p "$(dirname "$stamp")"
    touch "$stamp.new"
    beside tests/setup.sh --all
    cargo test "${optimized[@]}" --no-run --test '*' --examples || status=$?
    wait $!
    [ "$status" = 0 ] || return "$status"
    mv "$stamp.new" "$stamp"
}

run_all() {
    local timed unavailable=() status=0
    mapfile -t timed < <(grep -v -e '^#' -e '^$' tests/timed.txt)
    build
    if [ ! -x tests/.venv/bin/helm ]; then unavailable=(--skip=kubernetes::helm::); fi
    cargo test "${optimized[@]}" --no-fail-fast --test models --test bench_code || status=$?
    # The unit tests are built while the integration tests run, whose first line shows that cargo has unlocked the build folder. If that
    # build fails, the next step repeats it and shows why.
    cargo test "${optimized[@]}" --test main -- "${timed[@]/#/--skip=}" "${unavailable[@]}" | {
        IFS= read -r first_line || true
        beside cargo test "${unit_tests[@]}" --no-run >/dev/null 2>&1
        printf '%s\n' "$first_line"
        cat
        wait
    } || status=$?
    cargo test "${unit_tests[@]}" || status=$?
    cargo test "${optimized[@]}" --doc || status=$?
    # The timed tests come last, when the load of the others is gone (tests/support/timed.rs).
    RUST_TEST_THREADS=1 cargo test "${optimized[@]}" --test main -- "${timed[@]}" || status=$?
    if [ "${unavailable[*]}" ]; then echo "NOT RUN: the tests of the Helm chart, which need helm or micromamba"; fi
    return "$status"
}

is_optimized_build_fresh() {
    [ -e "$stamp" ] && [ -z "$(find crates/* Cargo.toml Cargo.lock -path crates/models -prune -o -newer "$stamp" -print)" ]
}

# Whether the arguments are one name, and perhaps options for the test program.
is_one_name() {
    local word previous=
    [[ $1 != -* && ${2:---} = -- ]] || return
    for word in "${@:3}"; do
        [[ $word = -* || $previous = --test-threads || $previous = --skip ]] || return
        previous=$word
    done
}

# may_have NAME ARGS...: whether the sources that grep finds by ARGS can have a test with NAME in its name. They would have each word of it.
may_have() {
    local word
    for word in ${1//:/ }; do
        grep -rqF --include='*.rs' -e "$word" "${@:2}" || return
    done
}

run_named() {
    local targets=() has_unit_tests='' flags=("${unoptimized[@]}")
    # Optimising the library takes minutes, which a few tests do not repay. So they use that build only while it is up to date.
    if is_optimized_build_fresh; then flags=("${optimized[@]}"); fi
    if may_have "$1" --exclude-dir=models src crates; then has_unit_tests=yes; fi
    if may_have "$1" crates/models; then targets+=(--test models); fi
    if may_have "$1" --exclude-dir=.venv --exclude-dir=node_modules tests; then targets+=(--test main); fi
    if may_have "$1" benches; then targets+=(--test bench_code); fi
    if [ -z "$has_unit_tests${targets[*]}" ]; then
        echo "make test: no test has '$1' in its name" >&2
        return 1
    fi
    if [ "$has_unit_tests" ]; then cargo test "${unit_tests[@]}" "$@"; fi
    if [ "${targets[*]}" ]; then run_with "${flags[@]}" "${targets[@]}" "$@"; fi
}

run_with() {
    tests/setup.sh "$@"
    cargo test "$@"
}

if [ $# = 0 ]; then
    run_all
elif [ "$*" = --no-run ]; then
    build
    cargo test "${unit_tests[@]}" --no-run
elif is_one_name "$@"; then
    run_named "$@"
else
    run_with "$@"
fi
