# weft before the cluster of docker-compose.yml. Everything else has its default; the documented sample is /proxy.yaml of the repository.
listen: 0.0.0.0:6380
# For the demonstration alone: whoever can reach the port can read this file too.
password: sesame
topology:
  cluster:
    seeds: [redis-1:6379, redis-2:6379, redis-3:6379, replica-1:6379, replica-2:6379, replica-3:6379]
