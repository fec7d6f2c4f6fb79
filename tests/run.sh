#!/bin/bash
# What `make test` and `make test-all` do. It keeps to bash 3.2, which macOS has.
#
#   run.sh first         plain `cargo test`
#   run.sh all           every test, with OPTIMIZED as cargo's options for the integration tests
#   run.sh some ARGS...  the tests of both levels that these arguments of `cargo test` select
set -euo pipefail
cd "$(dirname "$0")/.."

log=$(mktemp)
trap 'rm -f "$log"' EXIT
status=0

run() {
    cargo test "$@" | tee -a "$log" || status=$?
}

run_all() {
    local optimized timed
    read -ra optimized <<<"${OPTIMIZED:?}"
    read -ra timed <<<"$(grep -v '^#' tests/timed.txt | tr '\n' ' ')"
    run --no-fail-fast --lib --test models
    run --doc
    run "${optimized[@]}" --no-fail-fast --test bench_code --test main -- "${timed[@]/#/--skip=}"
    # The timed tests come last, when the load of the others is gone (tests/support/timed.rs).
    run "${optimized[@]}" --test main -- "${timed[@]}" --test-threads 1
}

run_some() {
    if [ "$(uname)" != Linux ]; then
        echo "looking only among the tests of the first level, because the others need Linux"
        run "$@"
        return
    fi
    # The second level installs servers and interpreters. Somebody who only repeats a test of the first level needs none of them.
    if [ ! -e tests/.venv/bin/redis7-server ]; then
        run "$@"
        if [ "$status" != 0 ] || grep -q '^test result: ok\. [1-9]' "$log"; then
            echo "looked only among the tests of the first level; make test-all installs what the others need"
            return
        fi
    fi
    tests/setup.sh --features weft/all-tests "$@"
    run --features weft/all-tests "$@"
}

level=$1
shift
case $level in
    first) run ;;
    all) run_all ;;
    some) run_some "$@" ;;
esac

awk '/^test result: / { passed += $4; failed += $6 } END { printf "total: %d passed, %d failed\n", passed, failed; exit !passed }' "$log" || status=1
if [ "$level" = first ] && [ "$status" = 0 ]; then
    echo "left to make test-all: failovers, moving slots, network faults, the swarm, operations, the outbox, the admin port, TLS, client libraries,"
    echo "and $(grep -c 'ignored, needs' "$log") tests that need other servers, other programs, Linux or a quiet machine"
fi
exit "$status"
