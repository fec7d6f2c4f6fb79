# What the tests add to docker-compose.yml: each node is published on a free port of loopback.

x-published: &published
  ports: ["127.0.0.1::6379"]

services:
  redis-1: *published
  redis-2: *published
  redis-3: *published
  replica-1: *published
  replica-2: *published
  replica-3: *published
  spare: *published

  # A plain server of the nodes' version. Tests compare weft's replies with its replies.
  alone:
    <<: *published
    image: redis:8.8
    command: [redis-server, --save, "", --protected-mode, "no"]

  # The image of this run, so that the user's own `weft` stays.
  weft:
    image: ${WEFT_COMPOSE}
