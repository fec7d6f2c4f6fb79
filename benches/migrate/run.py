"""`make bench NAME=migrate`: takes one Redis to a Valkey cluster and back, with backups, while transfers and BullMQ run through two wefts.
Three large keys change all the time.

A transfer's wait counts from when it is sent. Any error, reconnect, or lost or doubled transfer or job is a *fault*, and fails the run.
The peak RSS is that of the phase's command. For the copy and the phases without a command, it is the mover's peak so far.
"""

import argparse
import json
import os
import re
import shlex
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from subprocess import Popen

import bank
from bank import Bank, call
from busy import Busy
from phases import Phase, line, table

sys.path.extend(str(Path(__file__).resolve().parents[2] / "tests" / folder) for folder in ("applications", "support"))
from servers import free_port, process, serving
from targets import Server, form_cluster, output_of, start_server

HERE = Path(__file__).resolve().parent
REDIS = argparse.Namespace(server="redis-server")
VALKEY = argparse.Namespace(server=HERE.parents[1] / "tests/.venv/bin/valkey-server")

SWITCHES = 5
STEADY_S = 10
# Wefts connect anew after an order, so its phase has the transfers of this time too.
SETTLE_S = 1
HUNG_AFTER_S = 1800
FILL_BATCH_KEYS = 50_000
PRINTED_FAULTS_MAX = 50
MEMORY_RATIO_MAX = 1.3
FILE_RATIO_MAX = 1.5
CHANGED_KEY = "large:hash"
# This leaves out the keys of the fill and of the bank, by their first letters.
OTHER_KEYS = "[^dlgat]*"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weft", type=Path, required=True, help="the binary to measure")
    parser.add_argument("--keys", type=int, default=5_000_000, help="the number of small keys")
    parser.add_argument("--wefts", type=int, default=2, help="the number of wefts; transfers use all, and BullMQ the first two")
    parser.add_argument("--members", type=int, default=1_000_000, help="the size of the busy sorted set; the list has 0.6 times as many")
    parser.add_argument("--writes", type=int, default=20_000, help="the writes in a second to the busy keys")
    parser.add_argument("--out", type=Path, help="a file that gets the table too")
    options = parser.parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    run = Run(options.weft.resolve(), Path(tempfile.mkdtemp(prefix="weft-bench-migrate-")), options.members, options.writes)
    print(f"The logs are in {run.folder}", flush=True)
    try:
        run.measure(options.keys, max(options.wefts, 2))
    except BaseException as error:
        run.fault(f"the run ends early: {type(error).__name__}")
        raise
    finally:
        report = run.report()
        print(f"\n{report}", flush=True)
        shutil.rmtree(run.backups)
        if options.out:
            options.out.write_text(f"{report}\n")
    sys.exit(1 if run.faults else 0)


class Run:
    def __init__(self, binary: Path, folder: Path, members: int, writes: int) -> None:
        self.binary, self.folder = binary, folder
        self.config, self.backups = folder / "weft-0.yaml", folder / "backups"
        self.backups.mkdir()
        self.phases: list[Phase] = []
        self.faults: list[str] = []
        self.bank = Bank(self.fault)
        self.busy = Busy(members, writes, self.fault)
        self.ratios: list[str] = []
        # Under load, these are the numbers of transfers that earlier phases have. So each transfer is in one phase.
        self.counted: list[int] | None = None
        self.keys = 0
        self.jobs = "jobs not checked"

    def measure(self, keys: int, wefts: int) -> None:
        with ExitStack() as running:
            source = start_server(REDIS, self.folder / "source", running)
            nodes = [start_server(VALKEY, self.folder / f"node-{number}", running, clustered=True) for number in range(3)]
            form_cluster(nodes)
            with self.phase("fill"):
                self.keys = fill(source.port, keys) + bank.KEYS + self.busy.fill(source.port)
            ports = [self.start_weft(self.folder / f"weft-{number}.yaml", [source], running) for number in range(wefts)]
            with self.load(ports):
                self.steady("baseline")
                before = figure(source, "used_memory")
                least, most = self.migrate(nodes[0], ports[0])
                self.back_up(source)
                self.bound("the source's peak memory to that before", figure(source, "used_memory_peak") / before, MEMORY_RATIO_MAX)
            with self.phase("check of the one server"):
                self.audit(ports[0], [source], self.counts(), self.counts())
        self.restore(least, most)

    def migrate(self, node: Server, port: int) -> tuple[list[int], list[int]]:
        """Goes to the cluster and back. Returns the counts before and after the cluster's backup."""
        log = self.folder / "mover.log"
        with logged([self.binary, "migrate", "--config", self.config, "--to", f"redis://127.0.0.1:{node.port}"], log) as mover:
            with self.phase("copy") as phase:
                wait_for("following the changes", mover, log)
                phase.rss_kib = peak_rss_kib(mover, log)
            self.steady("following", mover)
            self.find_changed_key(node)
            self.order("--switch")
            self.expect("the changed field after the switch", call(port, "HGET", CHANGED_KEY, "changed"), None)
            self.steady("at the cluster", mover)
            least = self.counts()
            self.command("backup of the cluster", "backup", "--to", self.backups / "cluster")
            most = self.counts()
            self.verify("`--verify`, clean", [])
            for order in ["--back", "--switch"] * (SWITCHES - 1) + ["--back"]:
                self.order(order)
            self.order("--finish")
            self.expect("the mover's exit code", mover.wait(bank.TIMEOUT_S), 0)
        self.expect("the number of full copies", log.read_text().count("all keys are copied"), 1)
        return least, most

    def back_up(self, source: Server) -> None:
        """Makes a backup, and compares it with a snapshot."""
        snapshot, folder = self.backups / "dump.rdb", self.backups / "server"
        command: list[str | Path] = ["redis-cli", "-p", str(source.port), "--rdb", snapshot]
        with self.phase("`redis-cli --rdb`"), logged(command, self.folder / "rdb.log") as child:
            self.expect("the exit code of redis-cli", child.wait(HUNG_AFTER_S), 0)
        offset = figure(source, "master_repl_offset")
        self.command("backup of the one server", "backup", "--to", folder)
        size = snapshot.stat().st_size + figure(source, "master_repl_offset") - offset
        self.bound("the backup to the RDB and the writes meanwhile", (folder / "backup.weft").stat().st_size / size, FILE_RATIO_MAX)

    def bound(self, what: str, ratio: float, limit: float) -> None:
        self.ratios.append(f"{what}: {ratio:.2f}")
        if ratio >= limit:
            self.fault(f"the ratio of {what} is {ratio:.2f}, not under {limit}")

    def counts(self) -> list[int]:
        """The transfers of each teller, and last the turns at the busy keys."""
        return [*self.bank.counts(), self.busy.turns]

    def find_changed_key(self, node: Server) -> None:
        added = output_of(["redis-cli", "-c", "-p", str(node.port), "HSET", CHANGED_KEY, "changed", "at the target"])
        self.expect("the reply to the direct write", added, "1")
        self.verify("`--verify`, one key changed", [CHANGED_KEY])

    def restore(self, least: list[int], most: list[int]) -> None:
        with ExitStack() as running:
            shards = [start_server(VALKEY, self.folder / f"shard-{number}", running) for number in range(2)]
            self.config = self.folder / "restored.yaml"
            write_config(self.config, shards)
            self.command("restore into 2 shards", "restore", "--from", self.backups / "cluster")
            with self.phase("check of the 2 shards"):
                self.audit(self.start_weft(self.config, shards, running), shards, least, most)

    def audit(self, port: int, shards: list[Server], least: list[int], most: list[int]) -> None:
        self.bank.audit(port, least[:-1], most[:-1])
        self.busy.audit(port, least[-1], most[-1])
        delete_queues(port)
        if (size := call(port, "DBSIZE")) != self.keys:
            others = [key for shard in shards for key in call(shard.port, "KEYS", OTHER_KEYS)]
            self.fault(f"DBSIZE is {size}, not {self.keys}; the servers have {len(others)} other keys, such as {others[:50]}")

    @contextmanager
    def load(self, ports: list[int]) -> Iterator[None]:
        log = self.folder / "queues.log"
        with logged(["node", HERE / "queues.mjs", *map(str, ports[:2])], log) as queues:
            wait_for("ready\n", queues, log)
            self.counted = self.bank.counts()
            with self.bank.working(ports), self.busy.working(ports[0]):
                yield
            self.counted = None
            queues.terminate()
            self.expect("the exit code of BullMQ's driver", queues.wait(2 * bank.TIMEOUT_S), 0)
        for text in log.read_text().splitlines():
            if text.startswith("done: "):
                self.jobs = text.removeprefix("done: ")
            elif text != "ready":
                self.fault(text.removeprefix("fault: "))

    @contextmanager
    def phase(self, name: str, settle_s: float = 0) -> Iterator[Phase]:
        phase, start = Phase(name), time.monotonic()
        yield phase
        phase.seconds = time.monotonic() - start
        if self.counted is not None:
            time.sleep(settle_s)
            phase.waits_s, self.counted = self.bank.waits_since(self.counted)
        self.phases.append(phase)
        print(time.strftime("%T", time.gmtime()), line(phase), flush=True)

    def steady(self, name: str, mover: Popen[bytes] | None = None) -> None:
        with self.phase(name) as phase:
            time.sleep(STEADY_S)
            phase.rss_kib = peak_rss_kib(mover, self.folder / "mover.log") if mover else None

    def order(self, option: str) -> None:
        self.command(f"`{option}`", "migrate", option)

    def verify(self, name: str, differing: list[str]) -> None:
        code, output = self.timed(name, "migrate", "--verify")
        named = re.findall(r"^`(.*)` in database \d+ differs: ", output, re.MULTILINE)
        self.expect("the outcome of --verify", (code, named), (1 if differing else 0, differing))

    def command(self, name: str, *words: str | Path) -> None:
        code, output = self.timed(name, *words)
        if code:
            sys.exit(f"{name} has exit code {code}:\n{output}")

    def timed(self, name: str, *words: str | Path) -> tuple[int, str]:
        """Runs a command of weft as a phase. Returns its exit code and its output."""
        log, rss = self.folder / f"{len(self.phases):02}-{words[0]}.log", self.folder / "rss"
        # A direct child would inherit the peak RSS of Python.
        command: list[str | Path] = ["time", "--quiet", "--format=%M", "--output", rss, self.binary, *words, "--config", self.config]
        with self.phase(name, SETTLE_S) as phase, logged(command, log) as child:
            code, output = child.wait(HUNG_AFTER_S), log.read_text()
            phase.hold_ms = max(map(int, re.findall(r"were held for (\d+) ms", output)), default=None)
            phase.rss_kib = int(rss.read_text())
        return code, output

    def start_weft(self, config: Path, shards: list[Server], running: ExitStack) -> int:
        port = write_config(config, shards)
        running.enter_context(serving([self.binary, "--config", config], port, config.with_suffix(".log")))
        return port

    def expect(self, what: str, found: object, expected: object) -> None:
        if found != expected:
            self.fault(f"{what} is {found!r}, not {expected!r}")

    def fault(self, text: str) -> None:
        self.faults.append(text)
        if len(self.faults) <= PRINTED_FAULTS_MAX:
            print(f"FAULT: {text}", flush=True)

    def report(self) -> str:
        redis, valkey = (output_of([it.server, "--version"]).partition("v=")[2].partition(" ")[0] for it in (REDIS, VALKEY))
        return (
            f"{time.strftime('%F')}, {len(os.sched_getaffinity(0))} cores, Redis {redis}, Valkey {valkey}, `{shlex.join(sys.argv[1:])}`\n\n"
            f"{table(self.phases)}\n\n"
            f"{self.keys:,} keys, {sum(self.bank.counts()):,} transfers at {bank.PER_SECOND} a second, {self.jobs}; "
            f"{'; '.join([str(self.busy), *self.ratios])}; faults: {len(self.faults):,}"
        )


def fill(port: int, keys: int) -> int:
    script = (HERE / "fill.lua").read_text()
    count: int = call(port, "EVAL", script, 0)
    # Redis allocates a whole node for each new stream, 4 KB by default.
    default = call(port, "CONFIG", "GET", "stream-node-max-bytes")
    call(port, "CONFIG", "SET", "stream-node-max-bytes", 128)
    for first in range(0, keys, FILL_BATCH_KEYS):
        count += call(port, "EVAL", script, 0, first, min(first + FILL_BATCH_KEYS, keys))
    call(port, "CONFIG", "SET", *default)
    return count


def figure(server: Server, name: str) -> int:
    return int(call(server.port, "INFO").partition(f"\n{name}:")[2].split()[0])


def delete_queues(port: int) -> None:
    """Deletes the keys of BullMQ, because their number is not known."""
    cursor = None
    while cursor != "0":
        cursor, keys = call(port, "SCAN", cursor or 0, "MATCH", "*bull*", "COUNT", 10_000)
        if keys:
            call(port, "DEL", *keys)


def write_config(config: Path, shards: list[Server]) -> int:
    """Returns the port that the file names for weft."""
    port: int = free_port()
    listed = [{"name": f"shard-{number}", "address": f"127.0.0.1:{shard.port}"} for number, shard in enumerate(shards)]
    config.write_text(json.dumps({"listen": f"127.0.0.1:{port}", "workers": 1, "topology": {"static": {"shards": listed}}}))
    return port


@contextmanager
def logged(command: list[str | Path], log: Path) -> Iterator[Popen[bytes]]:
    with log.open("wb") as output, process(command, stdout=output, stderr=output) as child:
        yield child


def wait_for(text: str, child: Popen[bytes], log: Path) -> None:
    end = time.monotonic() + HUNG_AFTER_S
    while text not in log.read_text():
        if child.poll() is not None or time.monotonic() > end:
            sys.exit(f"{log} lacks {text!r}:\n{log.read_text()}")
        time.sleep(0.1)


def peak_rss_kib(child: Popen[bytes], log: Path) -> int:
    if child.poll() is not None:
        sys.exit(f"the process of {log} has ended:\n{log.read_text()}")
    return int(Path(f"/proc/{child.pid}/status").read_text().partition("VmHWM:")[2].split()[0])


if __name__ == "__main__":
    main()
