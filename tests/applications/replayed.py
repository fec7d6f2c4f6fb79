"""Records an application on one plain server, and has `weft replay` repeat that. Nothing may differ, and nearly all must be judged."""

import json
import subprocess
from argparse import Namespace
from contextlib import ExitStack
from pathlib import Path

from targets import drive, emptied, output_of, start

# `targets` has put this module on the path.
from servers import process, until  # isort: skip

JUDGED_MIN = 0.95
LAST_WORD = "the recording ends"


def check(
    options: Namespace, driver: list[str | Path], more: tuple[str, ...], affinity: tuple[str, ...], folder: Path
) -> tuple[str | None, str]:
    """Returns what went wrong, if anything, and a summary. `folder` keeps the recording and the report."""
    log = emptied(folder) / "monitor.log"
    if problem := record(options, driver, more, log):
        return problem, "FAILED on one server"
    command = [options.weft, "replay", "--from", log, "--server", options.server, "--json", "--values"]
    command += [f"--affinity={rule}" for rule in affinity] if "static" in options.targets else ["--cluster"]
    command += ["--evicting"] if "allkeys-lru" in more else []
    replay = subprocess.run(command, capture_output=True, text=True, check=False)
    if not replay.stdout:
        return replay.stderr, "FAILED"
    (folder / "report.json").write_text(replay.stdout)
    report = json.loads(replay.stdout)
    total = sum(report["requests"].values())
    judged = 1 - report["requests"]["unjudged"] / total
    summary = f"{total:7,} requests, {judged:6.1%} judged, {len(report['differences'])} kinds of differences"
    return ("see report.json" if report["differences"] or judged < JUDGED_MIN else None), summary


def record(options: Namespace, driver: list[str | Path], more: tuple[str, ...], log: Path) -> str | None:
    """Runs `driver` on one server, whose MONITOR goes to `log`. Returns what went wrong, if anything."""
    with ExitStack() as running:
        ports, (port,), _ = start(options, "direct", log.parent, running, more=more)
        (log.parent / "shards").write_text(str(port))
        client: list[str | Path] = ["redis-cli", "-p", str(port)]
        monitor = running.enter_context(process([*client, "monitor"], stdout=running.enter_context(log.open("wb"))))
        until(lambda: log.stat().st_size > 0, monitor, log)
        problem = drive(options, [*driver, *map(str, ports)], log.parent)
        output_of([*client, "echo", LAST_WORD])
        until(lambda: LAST_WORD.encode() in log.read_bytes(), monitor, log)
        return problem
