"""redis-py's client-side cache before one weft, writers before another: `caching.py PORT X Y Z OTHER_PORT`."""

import sys
import threading
import time

import redis
from redis.cache import CacheConfig
from redis.connection import CacheProxyConnection

port, keys, other_port = int(sys.argv[1]), sys.argv[2:5], int(sys.argv[5])
PATIENCE_S = 20

# Older servers track keys just as well. redis-py requires newer ones because other products report these versions too.
CacheProxyConnection.MIN_ALLOWED_VERSION = "6.0.0"

keeper = redis.Redis(host="127.0.0.1", port=port, protocol=3, cache_config=CacheConfig())
writer = redis.Redis(host="127.0.0.1", port=other_port)
cache = keeper.get_cache()


def eventually(*expected):
    """Sooner or later the keeper reads these values, and keeps them as long as nobody writes."""
    end = time.monotonic() + PATIENCE_S
    kept = len([value for value in expected if value is not None])
    while (values := [keeper.get(key) for key in keys]) != list(expected) or cache.size != kept:
        assert time.monotonic() < end, (values, expected, cache.size)
        time.sleep(0.001)


for key in keys:
    writer.set(key, "1")
eventually(b"1", b"1", b"1")

# These writes go through another proxy: one key, a transaction over shards, an expiry, a deletion.
writer.set(keys[0], "2")
eventually(b"2", b"1", b"1")
with writer.pipeline(transaction=True) as pipe:
    for key in keys:
        pipe.set(key, "3")
    pipe.execute()
eventually(b"3", b"3", b"3")
writer.pexpire(keys[1], 100)
eventually(b"3", None, b"3")
writer.delete(*keys)
eventually(None, None, None)



def move():
    """Keeps the shards busy with transactions, which have some of the keeper's own writes carried out anew."""
    while not over.is_set():
        with writer.pipeline(transaction=True) as pipe:
            for key in keys:
                pipe.incr(f"{key}:other")
            pipe.execute()


# The client reads its own writes at once, while other clients write.
over = threading.Event()
others = threading.Thread(target=move)
others.start()
try:
    for number in range(600):
        key = keys[number % 3]
        keeper.set(key, number)
        for value in keeper.get(key), keeper.get(key):
            assert value == str(number).encode(), (number, value)
finally:
    over.set()
    others.join()
