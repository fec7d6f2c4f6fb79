#!/usr/bin/env python3
"""Holds the forecast of `weft advise` against a measurement, for five applications.

Each does the same work three times: on one Redis under `weft advise`, on one Redis alone, and on three shards behind a weft with the
advised lines in its file. Each has about three busy connections, so the forecast is that for sidecars. The measured share of crossing
requests is weft's count, divided by the requests of the first run. CPU time includes the later deletion of records, but not what the
same servers take in as long a time without clients.

It fails if a share is off by more than five points, the CPU time by more than a factor of two, or a rule is not the expected one.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
TESTS = HERE.parent.parent / "tests"
sys.path += [str(TESTS / "applications"), str(TESTS / "support")]
from servers import free_port, process, serving, until  # noqa: E402
from targets import SHARDS, cpu_seconds, output_of, start_server  # noqa: E402

POINTS_MAX = 5
FACTOR_MAX = 2
# weft deletes the record of a transaction within eight seconds.
SETTLE_S = 9
IDLE_S = 4
HUNG_AFTER_S = 600


@dataclass
class Application:
    # It gets a port and a number of operations.
    command: list[str | Path]
    operations: int
    rules: list[str]

    def run(self, port: int, scale: float) -> None:
        with process([*self.command, str(port), str(round(self.operations * scale))], cwd=HERE) as driver:
            if driver.wait(HUNG_AFTER_S):
                sys.exit(f"{self.command} has failed")


def applications(packages: Path) -> dict[str, Application]:
    python = TESTS / ".venv/bin/python"
    return {
        "bullmq": Application(["env", f"NODE_PATH={packages}/bullmq/node_modules", "node", "with_bullmq.js"], 3_000, ["bullmq"]),
        "sidekiq": Application(["ruby", "with_sidekiq.rb"], 6_000, []),
        "celery": Application([python, "with_celery.py"], 1_500, []),
        "cache": Application([python, "with_redis_py.py", "cache"], 15_000, []),
        "bank": Application([python, "with_redis_py.py", "bank"], 9_000, []),
    }


def advised(options: argparse.Namespace, application: Application, folder: Path) -> Any:
    with ExitStack() as running:
        server = start_server(options, folder / "monitored", running)
        command = [options.weft, "advise", "--json", f"--upstream=redis://127.0.0.1:{server.port}", f"--shards={SHARDS}", "--seconds=3600"]
        log = folder / "advise.log"
        advise = running.enter_context(process(command, stdout=subprocess.PIPE, stderr=running.enter_context(log.open("wb"))))
        until(lambda: "cmd=monitor" in output_of(["redis-cli", "-p", str(server.port), "client", "list"]), advise, log)
        application.run(server.port, options.scale)
        # It is at most two seconds behind.
        time.sleep(2)
        if advise.poll() is not None:
            sys.exit(f"weft advise has left early:\n{log.read_text()}")
        advise.send_signal(signal.SIGINT)
        return json.loads(advise.communicate()[0])


def cpu_of_run(options: argparse.Namespace, application: Application, port: int, servers: list[int]) -> float:
    began = time.monotonic()
    before = cpu_seconds(servers)
    application.run(port, options.scale)
    if port not in servers:
        time.sleep(SETTLE_S)
    ended = time.monotonic()
    after = cpu_seconds(servers)
    time.sleep(IDLE_S)
    idle_rate = (cpu_seconds(servers) - after) / (time.monotonic() - ended)
    return after - before - idle_rate * (ended - began)


@dataclass
class Measured:
    crossing_requests: float
    cpu_multiple: float


def measured(options: argparse.Namespace, application: Application, config: list[str], folder: Path) -> Measured:
    with ExitStack() as running:
        alone, *shards = (start_server(options, folder / f"server-{number}", running).port for number in range(1 + SHARDS))
        direct = cpu_of_run(options, application, alone, [alone])
        port = free_port()
        admin = next(other for other in iter(free_port, None) if other != port)
        topology = {"static": {"shards": [{"name": f"shard-{shard}", "address": f"127.0.0.1:{shard}"} for shard in shards]}}
        file = folder / "proxy.yaml"
        file.write_text(
            "\n".join([f"listen: 127.0.0.1:{port}", f"admin: {admin}", "workers: 1", f"topology: {json.dumps(topology)}", *config])
        )
        running.enter_context(serving([options.weft, "--config", file], port, folder / "weft.log"))
        sharded = cpu_of_run(options, application, port, shards)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{admin}/metrics") as page:
            crossing = sum(float(line.split()[-1]) for line in page if line.startswith(b"weft_cross_shard_calls_total"))
        return Measured(crossing, sharded / direct)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weft", type=os.path.abspath, required=True, metavar="PROGRAM")
    parser.add_argument("--server", default="redis-server", metavar="PROGRAM")
    parser.add_argument("--packages", type=Path, default=TESTS.parent / "target/applications", metavar="FOLDER")
    parser.add_argument("--only", action="append", choices=list(applications(Path())))
    parser.add_argument("--scale", type=float, default=1, help="multiplies the number of operations")
    parser.add_argument("--uncured", action="store_true", help="ignore the advice, and check the forecast for that")
    options = parser.parse_args()
    known = applications(options.packages.resolve())
    print("| Application | Advice | Crossing, foretold | measured | Shards' CPU, foretold | measured |\n|---|---|---|---|---|---|")
    failed = []
    for name in options.only or known:
        with tempfile.TemporaryDirectory() as folder:
            report = advised(options, known[name], Path(folder))
            config = [] if options.uncured else report["config"]
            found = measured(options, known[name], config, Path(folder))
        foretold = report["verdict"]["cured" if config else "uncured"]
        cpu = foretold["cpu"]["sidecars"]
        crossing = found.crossing_requests / report["requests"]
        advice = ", ".join(f"`{line}`" for line in config) or "none"
        print(f"| {name} | {advice} | {foretold['crossing']:.1%} | {crossing:.1%} | {cpu:.1f} | {found.cpu_multiple:.1f} |", flush=True)
        is_close = abs(foretold["crossing"] - crossing) * 100 <= POINTS_MAX and 1 / FACTOR_MAX <= found.cpu_multiple / cpu <= FACTOR_MAX
        if not is_close or [rule for cure in report["cures"] for rule in cure["affinity"]] != known[name].rules:
            failed.append(name)
    if failed:
        sys.exit(f"FAILED: {', '.join(failed)}")


if __name__ == "__main__":
    main()
