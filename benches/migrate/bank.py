"""Transfers at a fixed rate. Each teller has its own accounts and uses the wefts in turn, so it knows every reply in advance."""

import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice
from threading import Event
from typing import Any

from redis import Connection, RedisError

TELLERS = 8
ACCOUNTS = 25
BALANCE = 1000
PER_SECOND = 200
KEYS = TELLERS * (ACCOUNTS + 1)
TIMEOUT_S = 30


def connect(port: int) -> Connection:
    """A bare connection repeats no command, and raises an error when it is closed."""
    return Connection(host="127.0.0.1", port=port, protocol=2, socket_timeout=TIMEOUT_S, decode_responses=True)


def call(port: int, *words: str | int) -> Any:
    """Runs one command on a connection of its own, because a switch is refused while a direct writer is connected."""
    connection = connect(port)
    try:
        connection.send_command(*words)
        return connection.read_response()
    finally:
        connection.disconnect()


class Teller:
    def __init__(self, number: int) -> None:
        self.number = number
        self.accounts = [f"account:{number}:{account}" for account in range(ACCOUNTS)]
        self.counter = f"transfers:{number}"
        # Each transfer has the time when it was sent, and the time of its reply.
        self.times: list[tuple[float, float]] = []

    def transfers(self) -> Iterator[dict[str, int]]:
        """What each transfer adds to its keys. The sequence is always the same."""
        draw = random.Random(self.number)
        while True:
            (payer, payee), amount = draw.sample(self.accounts, 2), draw.randint(1, 100)
            yield {payer: -amount, payee: amount, self.counter: 1}

    def state_after(self, count: int) -> dict[str, int]:
        state = dict.fromkeys(self.accounts, BALANCE) | {self.counter: 0}
        for transfer in islice(self.transfers(), count):
            state |= {key: state[key] + amount for key, amount in transfer.items()}
        return state

    def state_at(self, port: int) -> dict[str, int]:
        keys = [*self.accounts, self.counter]
        return {key: int(value or 0) for key, value in zip(keys, call(port, "MGET", *keys))}

    def work(self, ports: list[int], stop: Event, fault: Callable[[str], None]) -> None:
        connections, state = [connect(port) for port in ports], self.state_after(0)
        due = time.monotonic() + self.number / PER_SECOND
        for count, transfer in enumerate(self.transfers()):
            if stop.wait(due - time.monotonic()):
                return
            connection = connections[(self.number + count) % len(connections)]
            commands = [("MULTI",), *(("INCRBY", *change) for change in transfer.items()), ("EXEC",)]
            expected = ["OK", *["QUEUED"] * len(transfer), [state[key] + amount for key, amount in transfer.items()]]
            sent = time.monotonic()
            try:
                connection.send_packed_command(connection.pack_commands(commands))
                replies = [connection.read_response() for _ in commands]
                if replies != expected:
                    fault(f"transfer {count} of teller {self.number} got {replies}, not {expected}")
                state |= {key: value for key, value in zip(transfer, replies[-1] or []) if isinstance(value, int)}
            except RedisError as error:
                fault(f"transfer {count} of teller {self.number}: {type(error).__name__}: {error}")
                connection.disconnect()
            self.times.append((sent, time.monotonic()))
            due += TELLERS / PER_SECOND


class Bank:
    def __init__(self, fault: Callable[[str], None]) -> None:
        self.fault = fault
        self.tellers = [Teller(number) for number in range(TELLERS)]

    @contextmanager
    def working(self, ports: list[int]) -> Iterator[None]:
        for teller in self.tellers:
            for key, value in teller.state_after(0).items():
                call(ports[0], "SET", key, value)
        stop = Event()
        with ThreadPoolExecutor(TELLERS) as threads:
            works = [threads.submit(teller.work, ports, stop, self.fault) for teller in self.tellers]
            try:
                yield
            finally:
                stop.set()
        for work in works:
            work.result()

    def counts(self) -> list[int]:
        return [len(teller.times) for teller in self.tellers]

    def waits_since(self, counts: list[int]) -> tuple[list[float], list[int]]:
        """The seconds that the transfers after `counts` took, and the new counts. It first waits for those under way."""
        now = time.monotonic()
        while not all(teller.times and teller.times[-1][0] >= now for teller in self.tellers):
            if time.monotonic() > now + TIMEOUT_S:
                self.fault(f"a teller is silent for {TIMEOUT_S} s")
                break
            time.sleep(0.01)
        ends = self.counts()
        return [done - sent for teller, first, end in zip(self.tellers, counts, ends) for sent, done in teller.times[first:end]], ends

    def audit(self, port: int, least: list[int], most: list[int]) -> None:
        """Checks the sum, and that each teller's keys show a prefix of its transfers, with a length from `least` to `most`."""
        total = 0
        for teller, low, high in zip(self.tellers, least, most):
            state = teller.state_at(port)
            count = state[teller.counter]
            total += sum(state[account] for account in teller.accounts)
            if not low <= count <= high:
                self.fault(f"teller {teller.number} has {count} transfers, not {low} to {high}")
            if state != teller.state_after(count):
                self.fault(f"the balances of teller {teller.number} are not those after {count} transfers")
        if total != TELLERS * ACCOUNTS * BALANCE:
            self.fault(f"the sum is {total}, not {TELLERS * ACCOUNTS * BALANCE}")
