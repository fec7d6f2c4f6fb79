"""Rate limits of many users, with one client for each strategy of `limits`: `with_limits.py PORT HITS`."""

import sys
from concurrent.futures import ThreadPoolExecutor

from limits import parse, storage, strategies  # type: ignore[import-not-found]

PORT, HITS = map(int, sys.argv[1:])
STRATEGIES = ["fixed-window", "moving-window", "sliding-window-counter"]
USERS = 200
LIMIT = parse("20/day")

store = storage.storage_from_string(f"redis://127.0.0.1:{PORT}")


def work(strategy: str) -> None:
    limiter = strategies.STRATEGIES[strategy](store)
    for number in range(HITS // len(STRATEGIES)):
        turn, user = divmod(number, USERS)
        is_granted = limiter.hit(LIMIT, strategy, str(user))
        assert is_granted == (turn < LIMIT.amount), (strategy, turn, user)


with ThreadPoolExecutor(len(STRATEGIES)) as pool:
    list(pool.map(work, STRATEGIES))
