"""A cache or a bank, with three clients: `with_redis_py.py cache|bank PORT OPERATIONS`."""

import random
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import cast

from redis import Redis

CLIENTS = 3


def cache(client: Redis, draw: random.Random) -> None:
    """Reads the products of a page and stores the missing ones, or drops one that has changed."""
    keys = [f"product:{number}" for number in draw.sample(range(1_000), draw.randint(2, 16))]
    if draw.random() < 0.1:
        client.delete(keys[0])
    elif missing := [key for key, value in zip(keys, cast(list[object], client.mget(keys))) if value is None]:
        client.mset(dict.fromkeys(missing, "x" * 100))


def bank(client: Redis, draw: random.Random) -> None:
    """Looks at an account, and transfers from it to any other."""
    source, target = (f"account:{number}" for number in draw.sample(range(1_000), 2))
    client.get(source)
    transfer = client.pipeline()
    transfer.decrby(source, 5)
    transfer.incrby(target, 5)
    transfer.execute()


def work(seed: int) -> None:
    name, port, operations = sys.argv[1:]
    client = Redis("127.0.0.1", int(port))
    draw = random.Random(seed)
    for _ in range(int(operations) // CLIENTS):
        {"cache": cache, "bank": bank}[name](client, draw)


with ThreadPoolExecutor(CLIENTS) as pool:
    list(pool.map(work, range(CLIENTS)))
