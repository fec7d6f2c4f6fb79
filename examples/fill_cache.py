"""Reads through a cache, and fills it under a lease: fill_cache.py URL KEY. Standard input stands for the database.

A writer runs DEL KEY after its commit, best through `weft outbox`. That also deletes the lease, so a slow reader cannot put an old value
back. The lease is in the key itself, so this works on shards that evict.
"""

import sys
import uuid
from collections.abc import Callable

import redis

# No value may begin like this.
LEASE = b"\0lease:"


def read(client: redis.Redis, key: str, load: Callable[[], bytes]) -> bytes:
    """`load` must ask the primary, in a snapshot that begins after it is called."""
    cached = client.get(key)
    if isinstance(cached, bytes) and not cached.startswith(LEASE):
        return cached
    lease = LEASE + uuid.uuid4().bytes
    has_lease = client.set(key, lease, nx=True, ex=10)
    value = load()
    if has_lease:
        pipe = client.pipeline(transaction=False)
        pipe.execute_command("MULTI")
        pipe.set(key, value, ex=300)
        pipe.execute_command("EXEC", "IFEQ", key, lease)
        pipe.execute()
    return value


if __name__ == "__main__":
    url, key = sys.argv[1:]
    print(read(redis.Redis.from_url(url), key, lambda: input("value? ").encode()).decode())
