"""What is measured in a phase, and its table."""

import math
from dataclasses import dataclass, field

COLUMNS = ("phase", "seconds", "transfers", "p99, ms", "longest wait, ms", "printed hold, ms", "peak RSS, MiB")


@dataclass
class Phase:
    name: str
    seconds: float = 0
    waits_s: list[float] = field(default_factory=list)
    hold_ms: int | None = None
    rss_kib: int | None = None


def line(phase: Phase) -> str:
    return "; ".join(f"{column}: {cell}" for column, cell in zip(COLUMNS, cells([phase])) if cell)


def table(phases: list[Phase]) -> str:
    names = dict.fromkeys(phase.name for phase in phases)
    rows = [COLUMNS, ["---"] + ["---:"] * (len(COLUMNS) - 1), *(cells([it for it in phases if it.name == name]) for name in names)]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def cells(repeats: list[Phase]) -> list[str]:
    """The transfers of all repeats count together. Every other number is the worst."""
    waits_ms = sorted(wait * 1000 for it in repeats for wait in it.waits_s)
    holds_ms = [it.hold_ms for it in repeats if it.hold_ms is not None]
    sizes_kib = [it.rss_kib for it in repeats if it.rss_kib is not None]
    return [
        repeats[0].name + (f", worst of {len(repeats)}" if len(repeats) > 1 else ""),
        f"{max(it.seconds for it in repeats):.1f}",
        f"{len(waits_ms):,}" if waits_ms else "",
        f"{waits_ms[math.ceil(len(waits_ms) * 0.99) - 1]:.1f}" if waits_ms else "",
        f"{waits_ms[-1]:.0f}" if waits_ms else "",
        str(max(holds_ms, default="")),
        f"{max(sizes_kib) / 1024:.0f}" if sizes_kib else "",
    ]
