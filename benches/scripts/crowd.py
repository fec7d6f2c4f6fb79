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
from targets import SHARDS, SLOTS, start_server  # noqa: E402

NEAR_S = 0.001
FAR_S = 0.04
BUYERS = 2000
BUSY_S = 6

BUY = """if tonumber(redis.call('GET', KEYS[1])) < 1 then return 0 end
redis.call('DECR', KEYS[1])
return redis.call('SADD', KEYS[2], ARGV[1])"""
TRANSFER = "redis.call('DECRBY', KEYS[1], 1) return redis.call('INCRBY', KEYS[2], 1)"

Words = list[str | int]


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


async def connect(ports: list[int], count: int) -> list[Client]:
    return [Client(*await asyncio.open_connection("127.0.0.1", ports[number % len(ports)])) for number in range(count)]


def key_at(shard: int, prefix: str) -> str:
    names = (f"{prefix}{number}" for number in itertools.count())
    return next(name for name in names if binascii.crc_hqx(name.encode(), 0) % SLOTS * SHARDS // SLOTS == shard % SHARDS)


STOCK = key_at(0, "stock:")
SOLD = key_at(1, "sold:")


def buy(buyer: int) -> Words:
    return ["EVAL", BUY, 2, STOCK, SOLD, buyer]


async def flash_sale(ports: list[int]) -> float:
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


async def busy_key(ports: list[int]) -> float:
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


async def sold_out(ports: list[int]) -> float:
    calls = 4
    clients = await connect(ports, 10)
    await clients[0].call(["SET", STOCK, 0], buy(-1))

    async def ask(client: Client) -> None:
        for buyer in range(calls):
            await client.call(buy(buyer))

    return await round_trips(lambda: asyncio.gather(*map(ask, clients))) / calls


async def transfers(ports: list[int], count: int) -> float:
    (client,) = await connect(ports, 1)
    calls: list[Words] = [["EVAL", TRANSFER, 2, key_at(at, f"from{at}:"), key_at(at + 1, f"to{at}:")] for at in range(count)]
    await client.call(calls[0])
    return await round_trips(lambda: client.call(*calls))


@dataclass
class Row:
    title: str
    measure: Callable[[list[int]], Awaitable[float]]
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
]


def start(options: argparse.Namespace, row: Row, switch: str, folder: Path, running: ExitStack) -> list[int]:
    """Starts the shards and the wefts of `row`, and returns the ports of the wefts."""
    shards = []
    for number in range(SHARDS):
        server = start_server(options, folder / f"shard-{number}", running)
        port = free_port()
        relay = [sys.executable, HERE.parent / "queues/relay.py", str(port), str(server.port), str(row.delay_s)]
        running.enter_context(serving(relay, port, folder / f"relay-{number}.log"))
        shards.append({"name": f"shard-{number}", "address": f"127.0.0.1:{port}"})
    ports = []
    for number in range(row.wefts):
        port = free_port()
        config = folder / f"weft-{number}.yaml"
        config.write_text(json.dumps({"listen": f"127.0.0.1:{port}", "workers": 1, "topology": {"static": {"shards": shards}}}))
        weft = ["env", f"WEFT_WAYS=script_groups={switch}", options.weft, "--config", config]
        running.enter_context(serving(weft, port, config.with_suffix(".log")))
        ports.append(port)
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
