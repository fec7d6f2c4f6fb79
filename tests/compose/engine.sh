#!/bin/bash
# engine.sh COMMAND...: runs the command with a Docker engine and the base images of docker-compose.yml, for CI. If these cannot be had, it
# prints NOT RUN with the reason, and succeeds.
#
# An engine that answers is used as it is. Otherwise root gets one in a temporary folder, which ends with the command. Its base images are
# made of Debian's packages and conda-forge's Redis, so it needs no image registry.
set -euo pipefail

command="$*"
work=$(mktemp -d)
engine=
finish() {
    if [ "$engine" ]; then kill "$engine" 2>/dev/null && wait "$engine"; fi
    rm -rf "$work"
}
trap 'finish || true' EXIT
trap 'exit 130' INT TERM HUP

give_up() {
    tail -n 20 "$work/log"
    printf '\n========================================\nNOT RUN: %s: %s\n========================================\n' "$command" "$1"
    exit 0
}

logged() { "$@" >>"$work/log" 2>&1; }

start_engine() {
    [ "$(id -u)" = 0 ] || give_up "no Docker engine answers, and only root can start one"
    logged "$(dirname "$0")/../../deploy/need.sh" dockerd iptables mmdebstrap || give_up "no Docker engine can be installed"
    export DOCKER_HOST=unix://$work/docker.sock
    dockerd --host "$DOCKER_HOST" --data-root "$work/data" --pidfile "$work/pid" >>"$work/log" 2>&1 &
    engine=$!
    local deadline=$((SECONDS + 30))
    until docker ps >/dev/null 2>&1; do
        if ! kill -0 "$engine" 2>/dev/null || [ "$SECONDS" -gt "$deadline" ]; then give_up "the Docker engine does not start"; fi
        sleep 0.2
    done
}

# The packages are only unpacked. Installing them takes several times as long.
make_images() {
    timeout 90 mmdebstrap --variant=extract --include=bash,coreutils,dash,grep,libc-bin,libgcc-s1,sed bookworm "$work/root" &&
        timeout 90 micromamba create --yes --always-copy --prefix "$work/root/opt/redis" --override-channels --channel conda-forge redis-server=8.8 &&
        ln -s /opt/redis/bin/redis-server /opt/redis/bin/redis-cli "$work/root/usr/bin" &&
        tar -C "$work/root" -cf "$work/root.tar" . &&
        docker import "$work/root.tar" debian:bookworm-slim &&
        docker import --change 'WORKDIR /data' --change 'VOLUME /data' "$work/root.tar" redis:8.8
}

# Debian 12 has only version 1 of Compose.
install_compose() {
    export DOCKER_CONFIG=$work/config
    timeout 60 micromamba create --yes --prefix "$work/compose" --channel conda-forge docker-compose=2 &&
        mkdir -p "$DOCKER_CONFIG/cli-plugins" &&
        ln -s "$work/compose/bin/docker-compose" "$DOCKER_CONFIG/cli-plugins/" &&
        docker compose version
}

if logged docker ps; then
    for image in debian:bookworm-slim redis:8.8; do
        logged docker image inspect "$image" || logged timeout 60 docker pull "$image" || give_up "the image $image cannot be pulled"
    done
else
    start_engine
    logged make_images || give_up "no base images can be made"
fi
logged docker compose version || logged install_compose || give_up "Docker has no Compose plugin"
logged timeout 30 docker run --rm --publish 127.0.0.1::6379 redis:8.8 redis-server --version || give_up "the engine cannot run containers"
"$@"
