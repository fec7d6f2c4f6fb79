#!/usr/bin/env python3
"""Measures how fast ten workers of Sidekiq, Celery and BullMQ drain a full queue, a millisecond away from the servers.

Each runs on one Redis, and through one weft in front of three static shards, with its keys named as docs/use/clients.md advises. A driver
is called as `fill PORT JOBS` and as `work PORT`. Its jobs only print their numbers. The first tenth of them is a warm-up.

It fails if a job does not run exactly once.
"""

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

HERE = Path(__file__).resolve().parent
TESTS = HERE.parent.parent / "tests"
sys.path += [str(TESTS / "applications"), str(TESTS / "support")]
from servers import free_port, process, serving  # noqa: E402
from targets import SHARDS, start_server  # noqa: E402

HUNG_AFTER_S = 300


@dataclass
class Library:
    driver: list[str | Path]
    jobs: int
    affinity: list[str] = field(default_factory=list)


def libraries(packages: Path) -> dict[str, Library]:
    bullmq = ["env", f"NODE_PATH={packages}/bullmq/node_modules", "node", "drain_bullmq.js"]
    return {
        "Sidekiq": Library(["ruby", "drain_sidekiq.rb"], 10_000),
        "Celery": Library([TESTS / ".venv/bin/python", "drain_celery.py"], 600, ["unacked*"]),
        "BullMQ": Library([*bullmq, "10"], 6_000),
        "BullMQ, one connection": Library([*bullmq, "1"], 6_000),
    }


def start_distant_server(options: argparse.Namespace, folder: Path, running: ExitStack) -> int:
    """Returns the port of a relay to a new server."""
    server = start_server(options, folder, running)
    port: int = free_port()
    running.enter_context(serving([sys.executable, HERE / "relay.py", str(port), str(server.port)], port, folder / "relay.log"))
    return port


def start_weft(options: argparse.Namespace, library: Library, folder: Path, running: ExitStack) -> int:
    ports = [start_distant_server(options, folder / f"shard-{number}", running) for number in range(SHARDS)]
    shards = [{"name": f"shard-{number}", "address": f"127.0.0.1:{port}"} for number, port in enumerate(ports)]
    port: int = free_port()
    config = folder / "proxy.yaml"
    config.write_text(json.dumps({"listen": f"127.0.0.1:{port}", "topology": {"static": {"shards": shards}}, "affinity": library.affinity}))
    running.enter_context(serving([options.weft, "--config", config], port, folder / "weft.log"))
    return port


def drain(library: Library, port: int) -> float:
    """Fills a queue and drains it. Returns the jobs in a second."""
    subprocess.run([*library.driver, "fill", str(port), str(library.jobs)], cwd=HERE, check=True, timeout=HUNG_AFTER_S)
    warm_up = library.jobs // 10
    with process([*library.driver, "work", str(port)], cwd=HERE, stdout=subprocess.PIPE) as worker:
        watchdog = threading.Timer(HUNG_AFTER_S, worker.terminate)
        watchdog.daemon = True
        watchdog.start()
        lines = [worker.stdout.readline() for _ in range(warm_up)]
        began = time.monotonic()
        lines += [worker.stdout.readline() for _ in range(warm_up, library.jobs)]
        seconds = time.monotonic() - began
        watchdog.cancel()
        # An orderly stop takes seconds, and Celery would report its processes as lost.
        os.killpg(worker.pid, signal.SIGKILL)
    if set(lines) != {b"%d\n" % number for number in range(library.jobs)}:
        sys.exit(f"{library.driver}: not every job has run once")
    return (library.jobs - warm_up) / seconds


def rates(options: argparse.Namespace, library: Library) -> tuple[float, float]:
    """One round on new servers: the rate on one Redis, and that through weft."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as running:
        direct = drain(library, start_distant_server(options, Path(name) / "direct", running))
        proxied = drain(library, start_weft(options, library, Path(name), running))
        return direct, proxied


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weft", type=Path, required=True)
    parser.add_argument("--packages", type=Path, required=True, help="the folder of tests/applications/setup.sh")
    parser.add_argument("--server", default="redis-server")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", choices=libraries(Path()))
    options = parser.parse_args()
    print("| jobs in a second | one Redis | weft | ratio |\n|---|---|---|---|")
    for name, library in libraries(options.packages.resolve()).items():
        if options.only not in (None, name):
            continue
        rounds = [rates(options, library) for _ in range(options.rounds)]
        direct, proxied = (statistics.median(column) for column in zip(*rounds, strict=True))
        print(f"| {name} | {direct:,.0f} | {proxied:,.0f} | {proxied / direct:.2f} |", flush=True)


if __name__ == "__main__":
    main()
