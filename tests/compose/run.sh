#!/bin/bash
# run.sh [BINARY]: starts docker-compose.yml, runs tests against it, and takes it down. The project, its image and its ports are this run's
# own, so a demonstration may run beside it. SKIP leaves out those tests of `make test-all` whose names contain it.
set -euo pipefail
cd "$(dirname "$0")/../.."

fail() {
    echo "make test-compose: $*" >&2
    exit 1
}

command -v docker >/dev/null || fail "Docker is not installed: https://docs.docker.com/engine/install/"
docker compose version >/dev/null 2>&1 || fail "Docker has no Compose plugin of version 2 or later: https://docs.docker.com/compose/install/"
said=$(docker ps 2>&1) || fail "no Docker engine answers. Start one, or get the right to use it. Docker says: $said"

# The build of `make test-all`.
read -ra optimized <<<"${OPTIMIZED:?}"

# The modules whose tests share their servers. Tests there that start a server or a weft of their own are left to `make test-all`.
modules=(libraries/{clients,python} txn/multi commands/{compute,connection,partial_copies,groups,heavy,pipeline,protocol,reruns}
    commands/{scripts,scripts_over_shards,several_keys,sort,values,write_back})
shared=$(cargo test "${optimized[@]}" --test main -- --list | sed -n 's/: test$//p' | grep -e "$(printf '^%s::\n' "${modules[@]//\//::}")")
own=$(awk '/^fn / { name = $2; sub(/\(.*/, "", name) }
    /on_each_(alone|isolation)\(|(Fleet|Server|Shards|Weft)::/ { print "::" name "$" }' tests/{libraries/clients,commands,txn/multi}/*.rs tests/libraries/python.rs)
# So is the test of RESET, which expects no password. In a container weft has one.
mapfile -t chosen < <(grep -v -e "$own" -e ::reset_forgets_everything -e "${SKIP:-^$}" <<<"$shared")
[ ${#chosen[@]} -gt 0 ] || fail "no tests are chosen"
tests/setup.sh "${optimized[@]}" -- --exact "${chosen[@]}"

export WEFT_COMPOSE=weft-test-$$ WEFT_PORT=
export COMPOSE_PROJECT_NAME=$WEFT_COMPOSE COMPOSE_FILE=docker-compose.yml:tests/compose/override.yml

# Runs a command, and shows its output only if it fails.
quietly() {
    said=$("$@" 2>&1) || { echo "$said" >&2 && return 1; }
}

finish() {
    status=$?
    if [ "$status" != 0 ]; then docker compose logs --tail 20 >&2 || true; fi
    quietly docker compose down --volumes --remove-orphans --timeout 0 || status=1
    docker image rm "$WEFT_COMPOSE" >/dev/null 2>&1 || true
    exit "$status"
}
trap finish EXIT
trap 'exit 130' INT TERM HUP

deploy/package/image.sh "$WEFT_COMPOSE" "$@"
echo "starting the cluster and two wefts"
quietly docker compose up --detach --no-build --scale weft=2
client=$(docker compose ps --all --quiet client)
[ "$(timeout 60 docker wait "$client")" = 0 ] || fail "the demonstration's transfer has failed"
docker logs --tail 5 "$client"

cargo test "${optimized[@]}" --test main -- --exact "${chosen[@]}"
# Each of these needs the whole cluster.
cargo test "${optimized[@]}" --test main compose:: -- --ignored --test-threads 1
logs=$(docker compose logs weft)
if grep -A5 panicked <<<"$logs"; then fail "a weft has logged a panic"; fi
