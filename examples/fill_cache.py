"""Fills a cache only if its version is unchanged: fill_cache.py URL KEY. Standard input stands for the database.

Whoever changes the database then runs MULTI, INCR version:KEY, DEL KEY, EXEC. A slow reader cannot put an old value back after that.
"""

import sys
from collections.abc import Callable

import redis


def fill(client: redis.Redis, key: str, load: Callable[[], str]) -> bool:
    """Returns False if the loaded value is outdated already."""
    version = client.get(f"version:{key}")
    unchanged = ("NX", f"version:{key}") if version is None else ("IFEQ", f"version:{key}", version)
    pipe = client.pipeline(transaction=False)
    pipe.execute_command("MULTI")
    pipe.set(key, load(), ex=300)
    pipe.execute_command("EXEC", *unchanged)
    return pipe.execute()[-1] is not None


if __name__ == "__main__":
    url, key = sys.argv[1:]
    print("filled" if fill(redis.Redis.from_url(url), key, lambda: input("value? ")) else "outdated")
