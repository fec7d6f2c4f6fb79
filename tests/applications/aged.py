"""Measures what one job costs in a fresh queue, and in one that keeps many finished jobs. `run.py` calls this.

CPU is that of one weft and all servers. Commands, DUMPs and network bytes are those of the servers, and include the calls of scripts.
CPU depends on the machine's load, so only commands and bytes can fail a run.
"""

import contextlib
import json
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path

from targets import drive, emptied, start, start_server

# For each name, its library in the driver, and the finished jobs that the aged queue keeps.
QUEUES = {"aged-bee-queue": ("bee-queue", 100_000), "aged-bullmq": ("bullmq", 20_000), "aged-bullmq-tag": ("bullmq-tag", 20_000)}
# For each figure, its title and its decimals.
FIGURES = {"cpu": ("CPU, ms", 2), "commands": ("commands", 1), "dumps": ("DUMPs", 1), "bytes": ("bytes", 0)}
ASSERTED = ("commands", "bytes")
RATIO_MAX = 1.5
ROUNDS = 5

Cost = dict[str, float]


def print_head() -> None:
    print(line("one job", "", [title for title, _ in FIGURES.values()]))
    print(line("", "", [cell("fresh", "aged", "ratio")] * len(FIGURES)), flush=True)


def measure(options: Namespace, name: str) -> Iterator[tuple[str | None, Path]]:
    """Prints a line for each target. Yields what went wrong there, if anything, and the folder of its logs."""
    library, kept = QUEUES[name]
    with contextlib.ExitStack() as ageing:
        folder = emptied(options.packages / "log" / name / "ageing")
        source = start_server(options, folder / "server", ageing)
        plan = {"library": library, "kept": kept, "source": source.port, "rounds": ROUNDS, "jobs": options.jobs}
        if problem := drive(options, driver(options, "age", plan), folder):
            yield problem, folder
            return
        for target in options.targets:
            folder = emptied(folder.with_name(target))
            with contextlib.ExitStack() as running:
                ports, shards, pids = start(options, target, folder, running, wefts=1)
                problem = drive(options, driver(options, "measure", {**plan, "port": ports[0], "shards": shards, "pids": pids}), folder)
            fresh, aged = cost_in(folder / "fresh.json"), cost_in(folder / "aged.json")
            print(line(name, target, [compared(figure, fresh, aged) for figure in FIGURES]), flush=True)
            yield problem or excess(fresh, aged), folder


def driver(options: Namespace, action: str, plan: dict[str, object]) -> list[str | Path]:
    modules = f"NODE_PATH={options.packages}/bullmq/node_modules:{options.packages}/node/node_modules"
    return ["env", modules, "node", Path(__file__).resolve().with_name("aged_queues.js"), action, json.dumps(plan)]


def cost_in(file: Path) -> Cost:
    """The driver leaves no file for a queue that has failed."""
    return json.loads(file.read_text()) if file.exists() else {}


def excess(fresh: Cost, aged: Cost) -> str | None:
    over = [figure for figure in ASSERTED if aged[figure] > RATIO_MAX * fresh[figure]]
    return f"an aged job takes more than {RATIO_MAX} times the {' and '.join(over)} of a fresh one" if over else None


def compared(figure: str, fresh: Cost, aged: Cost) -> str:
    _, decimals = FIGURES[figure]
    ratio = f"{aged[figure] / fresh[figure]:.2f}" if aged and fresh.get(figure) else "-"
    return cell(*(f"{cost[figure]:.{decimals}f}" if cost else "FAILED" for cost in (fresh, aged)), ratio)


def cell(fresh: str, aged: str, ratio: str) -> str:
    return f"{fresh:>7} {aged:>8} {ratio:>6}"


def line(name: str, target: str, cells: list[str]) -> str:
    return (f"{name:17}{target:7}" + "".join(f" | {text:^23}" for text in cells)).rstrip()
