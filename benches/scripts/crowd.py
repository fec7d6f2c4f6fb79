#!/usr/bin/env python3
"""Measures scripts across shards on busy keys, without and with groups of scripts.

Each row gets three new static shards behind relays that delay each request. Round trips are counted by time, with a delay that is long
beside all the work. It fails if a call gets a wrong reply, or an error other than LOCKWAIT.
"""

import argparse
import asyncio
import binascii
import itertools
import json
import re
import resource
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
TESTS = HERE.parent.parent / "tests"
sys.path += [str(TESTS / "applications"), str(TESTS / "support")]
from servers import free_port, serving  # noqa: E402
from targets import SHARDS, SLOTS, output_of, start_server  # noqa: E402

NEAR_S = 0.001
FAR_S = 0.04
BUYERS = 2000
BUSY_S = 6
BURST_CLIENTS = 64

BUY = """if tonumber(redis.call('GET', KEYS[1])) < 1 then return 0 end
redis.call('DECR', KEYS[1])
return redis.call('SADD', KEYS[2], ARGV[1])"""
TRANSFER = "redis.call('DECRBY', KEYS[1], 1) return redis.call('INCRBY', KEYS[2], 1)"
# A call is too slow for a group if the counter has reached a multiple of ARGV[1]. That is the worst case, because other calls become the
# slow ones when the group runs again.
COUNT = """if redis.call('INCR', KEYS[1]) % ARGV[1] == 0 then
  for _ = 1, 300 do redis.call('GET', KEYS[1]) end
end
return redis.call('INCR', KEYS[2])"""

Words = list[str | int]


@dataclass
class Ports:
    wefts: list[int]
    shards: list[int]


class Client:
    """A connection for commands whose replies are one line each, or an array of such lines."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def call(self, *commands: Words) -> bytes:
        """Sends `commands` at once, and returns the last line of the last reply."""
        pieces = []
        for words in commands:
            pieces.append(b"*%d\r\n" % len(words))
            for word in words:
                text = str(word).encode()
                pieces.append(b"$%d\r\n%s\r\n" % (len(text), text))
        self.writer.write(b"".join(pieces))
        line = b""
        due = len(commands)
        while due > 0:
            line = await self.reader.readuntil(b"\r\n")
            due += int(line[1:]) - 1 if line.startswith(b"*") else -1
            if line.startswith(b"-") and not line.startswith(b"-LOCKWAIT"):
                sys.exit(f"{commands[0]}: {line!r}")
        return line.strip()


async def connect(ports: Ports, count: int) -> list[Client]:
    wefts = itertools.islice(itertools.cycle(ports.wefts), count)
    return [Client(*await asyncio.open_connection("127.0.0.1", port)) for port in wefts]


def key_at(shard: int, prefix: str) -> str:
    names = (f"{prefix}{number}" for number in itertools.count())
    return next(name for name in names if binascii.crc_hqx(name.encode(), 0) % SLOTS * SHARDS // SLOTS == shard % SHARDS)


STOCK = key_at(0, "stock:")
SOLD = key_at(1, "sold:")


def buy(buyer: int) -> Words:
    return ["EVAL", BUY, 2, STOCK, SOLD, buyer]


async def flash_sale(ports: Ports) -> float:
    buyers = await connect(ports, BUYERS)
    await buyers[0].call(["SET", STOCK, 0], buy(-1), ["SET", STOCK, 100])
    replies = await asyncio.gather(*(client.call(buy(number)) for number, client in enumerate(buyers)))
    if replies.count(b":1") != 100:
        sys.exit(f"{replies.count(b':1')} of 100 items were sold")
    return sum(reply.startswith(b":") for reply in replies)


async def sales_in_time(clients: list[Client], commands: Callable[[int], list[Words]], buyers: "itertools.count[int]") -> int:
    end = time.monotonic() + BUSY_S

    async def work(client: Client) -> int:
        sales = 0
        while time.monotonic() < end:
            reply = await client.call(*commands(next(buyers)))
            sales += reply == b":1" and time.monotonic() < end
        return sales

    return sum(await asyncio.gather(*map(work, clients)))


async def busy_key(ports: Ports) -> float:
    clients = await connect(ports, 32)
    await clients[0].call(["SET", STOCK, 10**9], buy(-1))
    buyers = itertools.count()
    by_multi = await sales_in_time(clients, lambda buyer: [["MULTI"], ["DECR", STOCK], ["SADD", SOLD, buyer], ["EXEC"]], buyers)
    by_script = await sales_in_time(clients, lambda buyer: [buy(buyer)], buyers)
    return by_script / by_multi


async def round_trips(work: Callable[[], Awaitable[object]]) -> float:
    """Of the second of two runs of `work`. The first one opens connections, and ends a connection's slow start."""
    await work()
    began = time.monotonic()
    await work()
    return (time.monotonic() - began) / FAR_S


async def sold_out(ports: Ports) -> float:
    calls = 4
    clients = await connect(ports, 10)
    await clients[0].call(["SET", STOCK, 0], buy(-1))

    async def ask(client: Client) -> None:
        for buyer in range(calls):
            await client.call(buy(buyer))

    return await round_trips(lambda: asyncio.gather(*map(ask, clients))) / calls


async def transfers(ports: Ports, count: int) -> float:
    (client,) = await connect(ports, 1)
    calls: list[Words] = [["EVAL", TRANSFER, 2, key_at(at, f"from{at}:"), key_at(at + 1, f"to{at}:")] for at in range(count)]
    await client.call(calls[0])
    return await round_trips(lambda: client.call(*calls))


def shard_commands(ports: Ports) -> int:
    infos = "".join(output_of(["redis-cli", "-p", str(port), "info", "stats"]) for port in ports.shards)
    return sum(map(int, re.findall(r"total_commands_processed:(\d+)", infos)))


@dataclass
class Burst:
    commands_per_call: float
    milliseconds: float


async def burst(ports: Ports, calls: int, slow_every: int) -> Burst:
    """Lets each client make so many `calls` of COUNT, one after the other."""
    clients = await connect(ports, BURST_CLIENTS)
    requests: list[Words] = [["EVAL", COUNT, 2, STOCK, key_at(1, f"own{number}:"), slow_every] for number in range(BURST_CLIENTS)]
    await clients[0].call(requests[0])

    async def work(client: Client, request: Words) -> None:
        for _ in range(calls):
            reply = await client.call(request)
            if not reply.startswith(b":"):
                sys.exit(f"a call of the burst got {reply!r}")

    commands_before = shard_commands(ports)
    began = time.monotonic()
    await asyncio.gather(*map(work, clients, requests))
    seconds = time.monotonic() - began
    commands = shard_commands(ports) - commands_before
    return Burst(commands / (calls * BURST_CLIENTS), seconds * 1000)


async def burst_commands(ports: Ports, calls: int, slow_every: int) -> float:
    return (await burst(ports, calls, slow_every)).commands_per_call


async def burst_time(ports: Ports, calls: int, slow_every: int) -> float:
    return (await burst(ports, calls, slow_every)).milliseconds


@dataclass
class Row:
    title: str
    measure: Callable[[Ports], Awaitable[float]]
    delay_s: float = FAR_S
    wefts: int = 1
    form: str = ".1f"


ROWS = [
    Row("answered buyers of a flash sale, of 2,000", flash_sale, NEAR_S, form=",.0f"),
    Row("the same through eight wefts", flash_sale, NEAR_S, wefts=8, form=",.0f"),
    Row("a script's rate ÷ a MULTI's, 32 clients on the same two keys", busy_key, form=".2f"),
    Row("round trips of a call that finds the item sold out, among ten", sold_out),
    Row("round trips of 32 transfers, pipelined on one connection", lambda ports: transfers(ports, 32)),
    Row("round trips of a lone transfer", lambda ports: transfers(ports, 1)),
    Row("the shards' commands per call, if 64 clients call once", lambda ports: burst_commands(ports, 1, 10**9), NEAR_S, form=".0f"),
    Row("the same if every tenth call is too slow for a group", lambda ports: burst_commands(ports, 1, 10), NEAR_S, form=".0f"),
    Row("milliseconds until those 64 have their answers", lambda ports: burst_time(ports, 1, 10), NEAR_S, form=",.0f"),
    Row("commands per call, if those clients call ten times", lambda ports: burst_commands(ports, 10, 10), NEAR_S, form=".0f"),
    Row("commands per call, if 64 clients call once and all are slow", lambda ports: burst_commands(ports, 1, 1), NEAR_S, form=".0f"),
]


def start(options: argparse.Namespace, row: Row, switch: str, folder: Path, running: ExitStack) -> Ports:
    """Starts the shards and the wefts of `row`."""
    ports = Ports(wefts=[], shards=[])
    shards = []
    for number in range(SHARDS):
        server = start_server(options, folder / f"shard-{number}", running)
        ports.shards.append(server.port)
        port = free_port()
        relay = [sys.executable, HERE.parent / "queues/relay.py", str(port), str(server.port), str(row.delay_s)]
        running.enter_context(serving(relay, port, folder / f"relay-{number}.log"))
        shards.append({"name": f"shard-{number}", "address": f"127.0.0.1:{port}"})
    for number in range(row.wefts):
        port = free_port()
        config = folder / f"weft-{number}.yaml"
        config.write_text(json.dumps({"listen": f"127.0.0.1:{port}", "workers": 1, "topology": {"static": {"shards": shards}}}))
        weft = ["env", f"WEFT_WAYS=script_groups={switch}", options.weft, "--config", config]
        running.enter_context(serving(weft, port, config.with_suffix(".log")))
        ports.wefts.append(port)
    return ports


async def measured(options: argparse.Namespace, row: Row, switch: str) -> str:
    with tempfile.TemporaryDirectory() as name, ExitStack() as running:
        return format(await row.measure(start(options, row, switch, Path(name), running)), row.form)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weft", type=Path, required=True)
    parser.add_argument("--server", default="redis-server")
    options = parser.parse_args()
    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    print("| | without groups | with groups |\n|---|---:|---:|")
    for row in ROWS:
        figures = [asyncio.run(measured(options, row, switch)) for switch in ("off", "on")]
        print(f"| {row.title} | {' | '.join(figures)} |", flush=True)


if __name__ == "__main__":
    main()
