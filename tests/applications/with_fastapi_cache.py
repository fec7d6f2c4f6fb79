"""fastapi-cache on servers that evict: `with_fastapi_cache.py PORT PORT`.

It clears a namespace by a script that has the namespace in its text, and deletes the result of KEYS.
"""

import asyncio
import sys

from fastapi_cache import FastAPICache
from fastapi_cache.backends.redis import RedisBackend
from fastapi_cache.decorator import cache
from redis.asyncio import Redis

USERS = 30
PAGES = 20
version = "old"


async def page(user, number):
    return f"{version} page {number} of user {user}"


async def main():
    global version
    serving, clearing = (Redis(host="127.0.0.1", port=int(port)) for port in sys.argv[1:3])
    assert (await serving.info("memory"))["maxmemory_policy"] == "allkeys-lru"
    FastAPICache.init(RedisBackend(serving), prefix="site")
    views = [cache(expire=3600, namespace=f"user{user}")(page) for user in range(USERS)]

    async def versions(user):
        return {(await views[user](user, number)).split()[0] for number in range(PAGES)}

    for user in range(USERS):
        assert await versions(user) == {"old"}
    version = "new"
    for user in range(USERS):
        assert await versions(user) == {"old"}
        await RedisBackend(clearing).clear(namespace=f"site:user{user}")
        assert await versions(user) == {"new"}
    assert await clearing.dbsize() == USERS * PAGES
    await FastAPICache.clear()
    assert await clearing.dbsize() == 0


asyncio.run(main())
