# A Redis Cluster of three primaries and their replicas, weft in front, and a client that moves money between the shards through weft:
#
#   docker compose up --build          everything; the client's lines show the transfer
#   redis-cli -p 6380 -a sesame        from another terminal
#   docker compose kill redis-2        its replica takes over within ten seconds; `docker compose restart redis-2` brings it back
#   docker compose down --volumes
#
# WEFT_PORT publishes weft on another port, or on a free one if it is empty. `make test-compose` runs tests against this file.

x-node: &node
  image: redis:8.8
  # Without the append-only file, a primary would come back empty from a restart, and its replica would copy that.
  command: [redis-server, --cluster-enabled, "yes", --cluster-node-timeout, "5000",
            --save, "", --appendonly, "yes", --repl-diskless-sync-delay, "0", --protected-mode, "no"]
  healthcheck:
    test: [CMD, redis-cli, ping]
    interval: 2s
    timeout: 3s
    retries: 30

services:
  redis-1: *node
  redis-2: *node
  redis-3: *node
  replica-1: *node
  replica-2: *node
  replica-3: *node

  # Empty nodes for `redis-cli --cluster add-node`: docker compose up --detach --scale spare=1 spare
  spare:
    <<: *node
    deploy: {replicas: 0}

  # Forms the cluster, once, and ends.
  cluster:
    image: redis:8.8
    depends_on:
      redis-1: {condition: service_healthy}
      redis-2: {condition: service_healthy}
      redis-3: {condition: service_healthy}
      replica-1: {condition: service_healthy}
      replica-2: {condition: service_healthy}
      replica-3: {condition: service_healthy}
    volumes: ["./deploy/compose:/compose:ro"]
    command: [sh, /compose/cluster.sh, redis-1=replica-1, redis-2=replica-2, redis-3=replica-3]

  weft:
    build: .
    image: weft
    depends_on:
      cluster: {condition: service_completed_successfully}
    volumes: ["./deploy/compose/proxy.yaml:/etc/weft/proxy.yaml:ro"]
    ports: ["127.0.0.1:${WEFT_PORT-6380}:6380"]
    # weft first runs the requests that it has read.
    stop_grace_period: 30s

  # Shows the transfer and ends.
  client:
    image: redis:8.8
    depends_on:
      weft: {condition: service_healthy}
    environment: {REDISCLI_AUTH: sesame}
    volumes: ["./deploy/compose:/compose:ro"]
    command: [sh, /compose/transfer.sh, weft, redis-1, redis-2, redis-3, replica-1, replica-2, replica-3]
