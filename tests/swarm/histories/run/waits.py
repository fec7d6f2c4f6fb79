"""Increments a key until standard input ends, and prints each client's longest wait for a success in seconds.

Arguments: the key, weft's port, and the ports of a cluster's nodes for redis-py's own cluster client.
"""

import sys
import threading
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

key, weft, *nodes = sys.argv[1:]
# Both clients try again every 10 ms. Their own pauses between tries would hide what is measured.
settings = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 30}
clients = [redis.Redis("127.0.0.1", int(weft), **settings)]
if nodes:
    seeds = [redis.cluster.ClusterNode("127.0.0.1", int(port)) for port in nodes]
    clients.append(redis.RedisCluster(startup_nodes=seeds, **settings))
longest = [0.0 for _ in clients]
over = threading.Event()


def work(number):
    while not over.wait(0.005):
        since = time.monotonic()
        while time.monotonic() < since + 60:
            try:
                clients[number].incr(f"{key}{number}")
                break
            except (redis.RedisError, redis.exceptions.RedisClusterException):
                time.sleep(0.01)
        longest[number] = max(longest[number], time.monotonic() - since)


threads = [threading.Thread(target=work, args=(number,)) for number in range(len(clients))]
for thread in threads:
    thread.start()
print("ready", flush=True)
sys.stdin.read()
over.set()
for thread in threads:
    thread.join()
print(*longest)
