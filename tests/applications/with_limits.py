"""Each strategy of `limits`, with threads that compete through both ports: `with_limits.py PORT PORT`.

Each hit is a script. A reset is a script that deletes the result of KEYS.
"""

import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import redis
from limits import parse, storage, strategies

PORTS = [int(port) for port in sys.argv[1:3]]
# A window starts with its first hit, so none ends during the test.
LIMIT = parse("50/day")
USERS = [f"user{number}" for number in range(6)]
STRATEGIES = [strategies.FixedWindowRateLimiter, strategies.MovingWindowRateLimiter, strategies.SlidingWindowCounterRateLimiter]

stores = [storage.storage_from_string(f"redis://127.0.0.1:{port}") for port in PORTS]
client = redis.Redis("127.0.0.1", PORTS[0])
client.set("another application's", 1)

for strategy in STRATEGIES:
    print(strategy.__name__, flush=True)
    one, other = map(strategy, stores)
    with ThreadPoolExecutor(16) as threads:
        hits = [(user, threads.submit(end.hit, LIMIT, user)) for user in USERS for _ in range(LIMIT.amount) for end in (one, other)]
    granted = Counter(user for user, hit in hits if hit.result())
    assert granted == dict.fromkeys(USERS, LIMIT.amount), granted

    one.clear(LIMIT, USERS[0])
    assert other.hit(LIMIT, USERS[0], cost=20)
    remaining = [one.get_window_stats(LIMIT, user).remaining for user in USERS]
    assert remaining == [LIMIT.amount - 20] + [0] * (len(USERS) - 1), remaining

    deleted = stores[1].reset()
    assert deleted == len(USERS), deleted
    assert client.keys() == [b"another application's"], client.keys()
