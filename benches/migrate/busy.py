"""Three large keys that change all the time: a leaderboard, a queue with a backlog, and a stream with a group.

Each *turn* is one pipeline of writes whose replies are known in advance. So a lost or doubled write shows at the next turn.
"""

import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from os.path import commonprefix
from threading import Event

from bank import TIMEOUT_S, call

KEYS = BOARD, QUEUE, EVENTS = "large:board", "large:queue", "large:events"
PLAYERS_IN_TURN = 100
JOBS_IN_TURN = 45
EVENTS_IN_TURN = 8
WRITES_IN_TURN = PLAYERS_IN_TURN + 2 * JOBS_IN_TURN + EVENTS_IN_TURN + 2
# A writer that has fallen behind sends so many turns at once.
TURNS_IN_FLIGHT = 10

Frame = str | int | list["Frame"]


def encoded(frame: Frame) -> str:
    """redis-py would take most of a core for these commands and their replies."""
    if isinstance(frame, str):
        return f"${len(frame)}\r\n{frame}\r\n"
    return f":{frame}\r\n" if isinstance(frame, int) else f"*{len(frame)}\r\n{''.join(map(encoded, frame))}"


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

    def steps(self, turn: int) -> Iterator[tuple[Frame, Frame]]:
        """The commands of a turn, with their replies."""

        def numbers(count: int) -> range:
            return range(turn * count, (turn + 1) * count)

        for number in numbers(PLAYERS_IN_TURN):
            yield ["ZINCRBY", BOARD, "1", f"player:{number % self.members}"], str(number // self.members + 1)
        for number in numbers(JOBS_IN_TURN):
            yield ["RPUSH", QUEUE, f"job:{self.jobs + number}"], self.jobs + 1
            yield ["LPOP", QUEUE], f"job:{number}"
        ids = [f"2-{number}" for number in numbers(EVENTS_IN_TURN)]
        for name in ids:
            yield ["XADD", EVENTS, "MAXLEN", "~", str(self.events), name, "n", "1"], name
        yield ["XREADGROUP", "GROUP", "group", "me", "STREAMS", EVENTS, ">"], [[EVENTS, [[name, ["n", "1"]] for name in ids]]]
        yield ["XACK", EVENTS, "group", *ids], len(ids)

    def work(self, port: int, stop: Event) -> None:
        start, period = time.monotonic(), WRITES_IN_TURN / self.per_second
        with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while not stop.wait(start + self.turns * period - time.monotonic()):
                end = min(int((time.monotonic() - start) / period) + 1, self.turns + TURNS_IN_FLIGHT)
                steps = [step for turn in range(self.turns, end) for step in self.steps(turn)]
                commands, replies = ("".join(encoded(step[side]) for step in steps).encode() for side in (0, 1))
                try:
                    connection.sendall(commands)
                    while replies:
                        if not (piece := connection.recv(len(replies))) or not replies.startswith(piece):
                            at = len(commonprefix([piece, replies]))
                            return self.fault(f"turn {self.turns} at the busy keys got {piece[at:][:200]!r}, not {replies[at:][:50]!r}")
                        replies = replies[len(piece) :]
                except OSError as error:
                    return self.fault(f"turn {self.turns} at the busy keys: {type(error).__name__}: {error}")
                self.turns, self.seconds = end, time.monotonic() - start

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
        """Checks that each key shows from `least` to `most` turns, and perhaps those in flight."""
        top = int(call(port, "ZRANGE", BOARD, -1, -1, "WITHSCORES")[1])
        points = sum(call(port, "ZCOUNT", BOARD, score, "inf") for score in range(1, top + 1))
        taken = int(call(port, "LINDEX", QUEUE, 0).removeprefix("job:"))
        added = int(call(port, "XREVRANGE", EVENTS, "+", "-", "COUNT", 1)[0][0].removeprefix("2-")) + 1
        for key, turns in zip(KEYS, [points / PLAYERS_IN_TURN, taken / JOBS_IN_TURN, added / EVENTS_IN_TURN]):
            if not least <= turns <= most + TURNS_IN_FLIGHT:
                self.fault(f"{key} shows {turns} turns, not {least} to {most}")

    def __str__(self) -> str:
        return f"{self.turns * WRITES_IN_TURN / max(self.seconds, 1):,.0f} writes a second to the busy keys"
