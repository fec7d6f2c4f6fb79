"""Three large keys that change all the time: a leaderboard, a queue with a backlog, and a stream with a group.

Each *turn* is one pipeline of writes whose replies are known in advance. So a lost or doubled write shows at the next turn.
"""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

from bank import call, connect
from redis import RedisError

KEYS = BOARD, QUEUE, EVENTS = "large:board", "large:queue", "large:events"
PLAYERS_IN_TURN = 100
JOBS_IN_TURN = 45
EVENTS_IN_TURN = 8
WRITES_IN_TURN = PLAYERS_IN_TURN + 2 * JOBS_IN_TURN + EVENTS_IN_TURN + 2

Step = tuple[tuple[str | int, ...], object]


class Busy:
    def __init__(self, members: int, per_second: int, fault: Callable[[str], None]) -> None:
        self.members, self.jobs, self.events = members, members * 6 // 10, members // 10
        self.per_second, self.fault = per_second, fault
        self.turns = 0
        self.seconds = 0.0

    def fill(self, port: int) -> int:
        """Returns the number of keys."""
        for count, words in [
            (self.members, f"'ZADD', '{BOARD}', 0, 'player:' .. i"),
            (self.jobs, f"'RPUSH', '{QUEUE}', 'job:' .. i"),
            (self.events, f"'XADD', '{EVENTS}', '1-' .. i, 'n', i"),
        ]:
            call(port, "EVAL", f"for i = 0, {count - 1} do redis.call({words}) end", 0)
        call(port, "XGROUP", "CREATE", EVENTS, "group", "$")
        return len(KEYS)

    def steps(self) -> Iterator[Step]:
        """The commands of the next turn, with their replies."""

        def numbers(count: int) -> range:
            return range(self.turns * count, (self.turns + 1) * count)

        for number in numbers(PLAYERS_IN_TURN):
            yield ("ZINCRBY", BOARD, 1, f"player:{number % self.members}"), str(number // self.members + 1)
        for number in numbers(JOBS_IN_TURN):
            yield ("RPUSH", QUEUE, f"job:{self.jobs + number}"), self.jobs + 1
            yield ("LPOP", QUEUE), f"job:{number}"
        ids = [f"2-{number}" for number in numbers(EVENTS_IN_TURN)]
        for name in ids:
            yield ("XADD", EVENTS, "MAXLEN", "~", self.events, name, "n", 1), name
        yield ("XREADGROUP", "GROUP", "group", "me", "STREAMS", EVENTS, ">"), [[EVENTS, [[name, ["n", "1"]] for name in ids]]]
        yield ("XACK", EVENTS, "group", *ids), len(ids)

    def work(self, port: int, stop: Event) -> None:
        connection = connect(port)
        start = due = time.monotonic()
        while not stop.wait(due - time.monotonic()):
            steps = list(self.steps())
            try:
                connection.send_packed_command(connection.pack_commands([words for words, _ in steps]))
                for words, expected in steps:
                    if (reply := connection.read_response()) != expected:
                        return self.fault(f"{words} got {reply}, not {expected}")
            except RedisError as error:
                return self.fault(f"turn {self.turns} at the busy keys: {type(error).__name__}: {error}")
            self.turns, self.seconds = self.turns + 1, time.monotonic() - start
            due = max(due + WRITES_IN_TURN / self.per_second, time.monotonic() - 1)

    @contextmanager
    def working(self, port: int) -> Iterator[None]:
        stop = Event()
        with ThreadPoolExecutor(1) as threads:
            work = threads.submit(self.work, port, stop)
            try:
                yield
            finally:
                stop.set()
        work.result()

    def audit(self, port: int, least: int, most: int) -> None:
        """Checks that each key shows from `least` to `most` turns, and perhaps a part of the next."""
        top = int(call(port, "ZRANGE", BOARD, -1, -1, "WITHSCORES")[1])
        points = sum(call(port, "ZCOUNT", BOARD, score, "inf") for score in range(1, top + 1))
        taken = int(call(port, "LINDEX", QUEUE, 0).removeprefix("job:"))
        added = int(call(port, "XREVRANGE", EVENTS, "+", "-", "COUNT", 1)[0][0].removeprefix("2-")) + 1
        for key, turns in zip(KEYS, [points / PLAYERS_IN_TURN, taken / JOBS_IN_TURN, added / EVENTS_IN_TURN]):
            if not least <= turns <= most + 1:
                self.fault(f"{key} shows {turns} turns, not {least} to {most}")

    def __str__(self) -> str:
        return f"{self.turns * WRITES_IN_TURN / max(self.seconds, 1):,.0f} writes a second to the busy keys"
