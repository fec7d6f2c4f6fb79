"""Starts the targets that `run.py` describes, and runs drivers against them."""

import json
import shutil
import socket
import subprocess
import sys
from argparse import Namespace
from collections import namedtuple
from contextlib import ExitStack
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "support"))
from servers import free_port, process, serving, until

TARGETS = ("direct", "static", "cluster")
SHARDS = 3
SLOTS = 16384

# The ports for a driver, the ports of the servers, and the IDs of all processes.
Deployment = namedtuple("Deployment", "ports shards pids")


def output_of(command: list[str | Path]) -> str:
    """What a command prints; nothing if it fails."""
    try:
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return ""


def cpu_seconds(ports: list[int]) -> float:
    """The CPU time that the servers at `ports` have used so far."""
    total = 0.0
    for port in ports:
        for field in output_of(["redis-cli", "-p", str(port), "info", "cpu"]).splitlines():
            name, _, value = field.partition(":")
            if name in ("used_cpu_sys", "used_cpu_user"):
                total += float(value)
    return total


def emptied(folder: Path) -> Path:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    return folder


def drive(options: Namespace, command: list[str | Path], folder: Path) -> str | None:
    """Runs a driver in `folder`. Answers what went wrong, if anything."""
    try:
        with (folder / "driver.log").open("wb") as log, process(command, cwd=folder, stdout=log, stderr=log) as driver:
            return f"exit code {driver.returncode}" if driver.wait(options.timeout) else None
    except subprocess.TimeoutExpired:
        return f"no end within {options.timeout} s"
    except OSError as error:
        return str(error)


def start(
    options: Namespace,
    target: str,
    folder: Path,
    running: ExitStack,
    wefts: int = 2,
    more: tuple[str, ...] = (),
    affinity: tuple[str, ...] = (),
) -> Deployment:
    """Starts the processes of `target`, which end with `running`. The servers get `more` options, and static shards the `affinity`."""
    if target == "direct":
        server = start_server(options, folder / "server", running, more=more)
        return Deployment([server.port] * wefts, [server.port], [server.process.pid])
    shards = [start_server(options, folder / f"shard-{number}", running, target == "cluster", more) for number in range(SHARDS)]
    addresses = [f"127.0.0.1:{shard.port}" for shard in shards]
    if target == "cluster":
        form_cluster(shards)
        topology = {"seeds": addresses}
    else:
        topology = {"shards": [{"name": f"shard-{number}", "address": address} for number, address in enumerate(addresses)]}
    settings = {"topology": {target: topology}, "affinity": affinity if target == "static" else ()}
    proxies = [start_weft(options, settings, folder / f"weft-{number}", running) for number in range(wefts)]
    return Deployment([it.port for it in proxies], [it.port for it in shards], [it.process.pid for it in proxies + shards])


Server = namedtuple("Server", "port bus process log")


def start_server(options: Namespace, folder: Path, running: ExitStack, clustered: bool = False, more: tuple[str, ...] = ()) -> Server:
    folder.mkdir()
    # The first port is held while the second is chosen, so that they differ.
    with socket.create_server(("127.0.0.1", 0)) as held:
        port, bus = held.getsockname()[1], free_port()
    command = [options.server, "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--appendonly", "no", "--dir", folder, *more]
    if clustered:
        command += ["--cluster-enabled", "yes", "--cluster-port", str(bus)]
    log = folder / "log"
    return Server(port, bus, running.enter_context(serving(command, port, log)), log)


def form_cluster(nodes: list[Server]) -> None:
    def cluster(node: Server, *words: str | int) -> str:
        return output_of(["redis-cli", "-p", str(node.port), "cluster", *map(str, words)])

    for number, node in enumerate(nodes):
        cluster(node, "set-config-epoch", number + 1)
        cluster(node, "addslotsrange", SLOTS * number // len(nodes), SLOTS * (number + 1) // len(nodes) - 1)
    for number, node in enumerate(nodes):
        for other in nodes[:number]:
            cluster(node, "meet", "127.0.0.1", other.port, other.bus)
    for node in nodes:
        until(lambda node=node: "cluster_state:ok" in cluster(node, "info"), node.process, node.log)


def start_weft(options: Namespace, settings: dict[str, object], stem: Path, running: ExitStack) -> Server:
    port = free_port()
    config = stem.with_suffix(".yaml")
    config.write_text(json.dumps({"listen": f"127.0.0.1:{port}", **settings}))
    log = stem.with_suffix(".log")
    return Server(port, None, running.enter_context(serving([options.weft, "--config", config], port, log)), log)
