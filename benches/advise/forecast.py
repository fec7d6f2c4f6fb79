#!/usr/bin/env python3
"""Holds the forecast of `weft advise` against a measurement, for several applications.

Each does the same work three times: on one Redis under `weft advise`, on one Redis alone, and on three shards behind a weft with the
advised lines in its file. Each has only a few busy connections, so the forecast is that for sidecars. The measured share of crossing
requests is weft's count, divided by the requests of the first run. CPU time includes the later deletion of records, but not what the
same servers take in as long a time without clients.

It fails if a share is off by more than five points, the CPU time by more than a factor of two, or a rule is not the expected one.
The held-out applications have a table of their own. Do not use them to tune the rules or the prices.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
TESTS = HERE.parent.parent / "tests"
sys.path += [str(TESTS / "applications"), str(TESTS / "support")]
from servers import free_port, process, serving, until  # noqa: E402
from targets import SHARDS, cpu_seconds, form_cluster, output_of, start_server  # noqa: E402

POINTS_MAX = 5
FACTOR_MAX = 2
# weft deletes the record of a transaction within eight seconds.
SETTLE_S = 9
IDLE_S = 3
HUNG_AFTER_S = 600


@dataclass
class Application:
    # It gets a port and a number of operations.
    command: list[str | Path]
    operations: int
    # The rules that it must be advised. A held-out application may be advised any.
    rules: list[str] = field(default_factory=list)
    is_cluster: bool = False
    follows_advice: bool = True
    is_held_out: bool = False

    def run(self, port: int, scale: float) -> None:
        with process([*self.command, str(port), str(round(self.operations * scale))], cwd=HERE) as driver:
            if driver.wait(HUNG_AFTER_S):
                sys.exit(f"{self.command} has failed")


def applications(packages: Path) -> dict[str, Application]:
    python = TESTS / ".venv/bin/python"
    node = ["env", f"NODE_PATH={packages}/node/node_modules", "node"]
    bank = Application([python, "with_redis_py.py", "bank"], 6_000)
    web = Application([*node, "with_ioredis.js"], 200_000)
    return {
        "bullmq": Application(["env", f"NODE_PATH={packages}/bullmq/node_modules", "node", "with_bullmq.js"], 2_100, ["bullmq"]),
        "bull": Application([*node, "with_bull.js"], 2_100, ["shop:jobs:{id}:*"]),
        "celery": Application([python, "with_celery.py"], 900, ["unacked*"]),
        "cache": Application([python, "with_redis_py.py", "cache"], 9_000),
        "bank": bank,
        "bank-cluster": replace(bank, is_cluster=True),
        "web": web,
        "web-as-it-is": replace(web, follows_advice=False),
        "sidekiq": Application(["ruby", "with_sidekiq.rb"], 3_000, ["queue:*"]),
        "bee-queue": Application([*node, "with_bee_queue.js"], 3_000, is_held_out=True),
        "limits": Application([packages / "venv/bin/python", "with_limits.py"], 15_000, is_held_out=True),
    }


def advised(options: argparse.Namespace, application: Application, folder: Path) -> Any:
    with ExitStack() as running:
        server = start_server(options, folder / "monitored", running)
        command = [options.weft, "advise", "--json", f"--upstream=redis://127.0.0.1:{server.port}", f"--shards={SHARDS}", "--seconds=3600"]
        if application.is_cluster:
            command.append("--cluster")
        log = folder / "advise.log"
        advise = running.enter_context(process(command, stdout=subprocess.PIPE, stderr=running.enter_context(log.open("wb"))))
        until(lambda: any("cmd=monitor" in client for client in clients(server.port)), advise, log)
        application.run(server.port, options.scale)
        if advise.poll() is not None:
            sys.exit(f"weft advise has left early:\n{log.read_text()}")
        # Once the server has sent all lines, closing the connection lets the listener read to their end.
        until(lambda: any("cmd=monitor" in client and " obl=0 oll=0 " in client for client in clients(server.port)), advise, log)
        output_of(["redis-cli", "-p", str(server.port), "client", "kill", "type", "normal"])
        return json.loads(advise.communicate()[0])


def clients(port: int) -> list[str]:
    return output_of(["redis-cli", "-p", str(port), "client", "list"]).splitlines()


class CpuTimer:
    """Measures the CPU time of some servers, without what they take while idle."""

    def __init__(self, ports: list[int]) -> None:
        self.ports = ports
        self.began = self.ended = time.monotonic()
        self.before = self.after = cpu_seconds(ports)

    def stop(self) -> None:
        self.ended = time.monotonic()
        self.after = cpu_seconds(self.ports)

    def busy_seconds(self) -> float:
        """The servers must have been idle since `stop`."""
        idle_rate = (cpu_seconds(self.ports) - self.after) / (time.monotonic() - self.ended)
        return self.after - self.before - idle_rate * (self.ended - self.began)


@dataclass
class Measured:
    crossing_requests: float
    cpu_multiple: float


def start_shards(options: argparse.Namespace, is_cluster: bool, folder: Path, running: ExitStack) -> tuple[list[int], object]:
    """Returns their ports, and the `topology` of a weft in front of them."""
    servers = [start_server(options, folder / f"shard-{number}", running, is_cluster) for number in range(SHARDS)]
    ports = [server.port for server in servers]
    if is_cluster:
        form_cluster(servers)
        return ports, {"cluster": {"seeds": [f"127.0.0.1:{ports[0]}"]}}
    return ports, {"static": {"shards": [{"name": f"shard-{port}", "address": f"127.0.0.1:{port}"} for port in ports]}}


def measured(options: argparse.Namespace, application: Application, config: list[str], folder: Path) -> Measured:
    with ExitStack() as running:
        alone = start_server(options, folder / "alone", running).port
        shards, topology = start_shards(options, application.is_cluster, folder, running)
        port = free_port()
        admin = next(other for other in iter(free_port, None) if other != port)
        file = folder / "proxy.yaml"
        file.write_text(
            "\n".join([f"listen: 127.0.0.1:{port}", f"admin: {admin}", "workers: 1", f"topology: {json.dumps(topology)}", *config])
        )
        running.enter_context(serving([options.weft, "--config", file], port, folder / "weft.log"))
        sharded = CpuTimer(shards)
        application.run(port, options.scale)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{admin}/metrics") as page:
            crossing = sum(float(line.split()[-1]) for line in page if line.startswith(b"weft_cross_shard_calls_total"))
        settled = time.monotonic() + (SETTLE_S if crossing else 0)
        direct = CpuTimer([alone])
        application.run(alone, options.scale)
        direct.stop()
        time.sleep(max(0, settled - time.monotonic()))
        sharded.stop()
        time.sleep(IDLE_S)
        return Measured(crossing, sharded.busy_seconds() / direct.busy_seconds())


def check(options: argparse.Namespace, name: str, application: Application) -> bool:
    """Prints the row of one application, and returns whether its forecast holds."""
    follows_advice = application.follows_advice and not options.uncured
    with tempfile.TemporaryDirectory() as folder:
        report = advised(options, application, Path(folder))
        config = report["config"] if follows_advice else []
        found = measured(options, application, config, Path(folder))
    predicted = report["verdict"]["cured" if config else "uncured"]
    cpu = predicted["cpu"]["sidecars"]
    crossing = found.crossing_requests / report["requests"]
    advice = ", ".join(f"`{line}`" for line in config) or ("none" if follows_advice else "ignored")
    print(f"| {name} | {advice} | {predicted['crossing']:.1%} | {crossing:.1%} | {cpu:.1f} | {found.cpu_multiple:.1f} |", flush=True)
    is_close = abs(predicted["crossing"] - crossing) * 100 <= POINTS_MAX and 1 / FACTOR_MAX <= found.cpu_multiple / cpu <= FACTOR_MAX
    rules = [rule for cure in report["cures"] for rule in cure["affinity"]]
    return bool(is_close) and (application.is_held_out or rules == application.rules)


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
    failed = []
    for title, is_held_out in ("Application", False), ("Held out", True):
        names = [name for name in options.only or known if known[name].is_held_out == is_held_out]
        if names:
            print(f"\n| {title} | Advice | Crossing, predicted | measured | Shards' CPU, predicted | measured |\n|---|---|---|---|---|---|")
        for name in names:
            if not check(options, name, known[name]):
                failed.append(name)
    if failed:
        sys.exit(f"FAILED: {', '.join(failed)}")


if __name__ == "__main__":
    main()
