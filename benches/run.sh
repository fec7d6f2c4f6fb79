#!/usr/bin/env bash
# `make bench NAME=…`: installs what a benchmark needs, builds weft for it, and runs it. Usage: run.sh TARGET_DIR NAME [OPTION…]
set -euo pipefail
cd "$(dirname "$0")/.."
target=$1 name=$2
shift 2

usage() {
    cat <<'END'
make bench NAME=… ARGS=…, with one of these names:
  compare   weft beside direct Redis, twemproxy and Envoy, then in front of a cluster, as 16 sidecars, and with pipelines;
            ARGS='--only get-p1' or ARGS=sidecars narrows it
  capacity  the capacity of 2 to 8 shards as a multiple of one Redis's; draws the README's plot
  idle      what 200 idle wefts cost a shard; needs 6 GB, and ARGS='--only static-tls' a quarter
  reshard   moves ten million keys to a fourth shard at full load; needs 8 GB, and ARGS='--keys 4000000' a tenth
  replicas  what the wait for replicas costs 1 and 32 clients, at 0 and 1 ms to the replica
  ways      each optimization on and off; records its gain; ARGS='--only groups' narrows it
  scripts   scripts across shards on busy keys, without and with groups
  queues    drains full queues of Sidekiq, Celery and BullMQ on one Redis and through weft; ARGS='--only Celery' narrows it
  advise    the time and memory of `weft advise` for ten million lines
  forecast  follows `weft advise` for nine applications, and measures what it has forecast; ARGS='--only bank' narrows it
  replay    the rate and the memory of `weft replay`; ARGS='--requests 100000' is a short run
  outbox    the rate, the delay and the memory of `weft outbox run`; ARGS='--backlog 100000' is a short run
  migrate   takes five million keys to a cluster and back under load, with backups; ARGS='--keys 20000' is a short run
END
}

need() {
    deploy/need.sh cargo cc "$@"
}

# build PROFILE: builds weft, and sets `weft` to its path.
build() {
    cargo build --profile "$1" --bin weft
    weft=$target/$1/weft
}

# compare PROFILE ARGUMENT…
compare() {
    cargo bench -p weft --profile "$1" --bench compare -- "${@:2}"
}

# with_applications PROGRAM OPTION…
with_applications() {
    need redis-server redis-cli
    tests/setup.sh --servers
    tests/applications/setup.sh "$target/applications"
    build release
    "$1" --weft "$weft" --packages "$target/applications" "${@:2}"
}

case $name in
compare)
    need redis-server redis-cli nutcracker python3 python3-venv
    compare bench "$@"
    if [ $# = 0 ]; then
        for part in --cluster sidecars one-connection order; do compare bench "$part"; done
    fi
    ;;
capacity | idle | reshard)
    need redis-server redis-cli
    compare bench "$name" "$@"
    ;;
replicas | ways)
    need redis-server redis-cli
    compare cost "$name" "$@"
    ;;
scripts)
    need redis-server python3
    build cost
    benches/scripts/crowd.py --weft "$weft" "$@"
    ;;
queues) with_applications benches/queues/drain.py "$@" ;;
forecast) with_applications benches/advise/forecast.py "$@" ;;
advise)
    need python3
    build release
    benches/advise/speed.py --weft "$weft" "$@"
    ;;
replay)
    need redis-server python3
    build release
    benches/replay/rate.py --weft "$weft" "$@"
    ;;
outbox)
    need redis-server redis-cli postgresql
    tests/setup.sh --servers
    build release
    tests/.venv/bin/python benches/outbox/rates.py --weft "$weft" "$@"
    ;;
migrate)
    need redis-server redis-cli node time
    tests/setup.sh --servers
    # tests/setup.sh builds the tests before it installs Node's packages, so it is asked for them only if they are out of date.
    node=tests/libraries/clients/node
    cmp -s $node/package-lock.json $node/node_modules/made-from || tests/setup.sh bullmq
    build best
    tests/.venv/bin/python benches/migrate/run.py --weft "$weft" "$@"
    ;;
list) usage ;;
*)
    usage >&2
    exit 64
    ;;
esac
