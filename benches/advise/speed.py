#!/usr/bin/env python3
"""Times `weft advise` on the log of a shop. It fails above a minute for ten million lines, or above 256 MiB.

The log goes to a temporary file first, of about 100 bytes a line. Without `--weft` it is printed instead.
"""

import argparse
import itertools
import json
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

LINES = 10_000_000
SECONDS_MAX = 60
MIB_MAX = 256
LIMITER = "7d3c9a41e0b85f26c1d49a70be53f8126a9c04de"


def request(draw: random.Random) -> list[str]:
    """The commands of one request. Those that a script calls begin with `lua`."""
    user = draw.randrange(1_000_000)
    kind = draw.randrange(100)
    if kind < 70:
        return [f"GET session:{draw.getrandbits(128):032x}"]
    if kind < 80:
        return ["MGET " + " ".join(f"product:{draw.randrange(50_000)}" for _ in range(8))]
    if kind < 83:
        return [f"SET product:{draw.randrange(50_000)} " + r"\x82\xa4name\xa5chair" * 8 + " EX 600"]
    if kind < 91:
        return ["MULTI", f"HINCRBY cart:{user}:items 17 1", f"INCRBY cart:{user}:total 990", "EXEC"]
    if kind < 99:
        return [f"EVALSHA {LIMITER} 1 rate:{user}:count", f"lua INCR rate:{user}:count", f"lua HSET rate:{user}:meta seen 1"]
    return ["MULTI", f"DECRBY account:{user} 5", f"INCRBY account:{draw.randrange(1_000_000)} 5", "EXEC"]


def log() -> Iterator[str]:
    draw = random.Random(1)
    for number in itertools.count():
        seconds, micros = divmod(number * 14, 1_000_000)
        for command in request(draw):
            client = "lua" if command.startswith("lua ") else f"10.0.0.7:{40_000 + number % 200}"
            words = command.removeprefix("lua ").replace(" ", '" "')
            yield f'{1_700_000_000 + seconds}.{micros:06} [0 {client}] "{words}"\n'


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weft", metavar="PROGRAM")
    parser.add_argument("--lines", type=int, default=LINES)
    options = parser.parse_args()
    lines = itertools.islice(log(), options.lines)
    if not options.weft:
        sys.stdout.writelines(lines)
        return
    with tempfile.NamedTemporaryFile("w") as file:
        file.writelines(lines)
        file.flush()
        began = time.monotonic()
        report = json.loads(subprocess.check_output([options.weft, "advise", "--json", "--from", file.name]))
        seconds = time.monotonic() - began
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    mib = used.ru_maxrss / 1024
    print(
        f"{options.lines:,} lines, {report['requests']:,} requests: {seconds:.1f} s, {used.ru_utime + used.ru_stime:.1f} s of CPU, {mib:.0f} MiB"
    )
    if report["config"] != ['affinity: ["rate:{id}:*", "cart:{id}:*"]', "transactions: {multi_key: split}"]:
        sys.exit(f"FAILED: the advice is {report['config']}")
    if seconds > SECONDS_MAX * max(1, options.lines / LINES) or mib > MIB_MAX:
        sys.exit(f"FAILED: the limits are {SECONDS_MAX} s and {MIB_MAX} MiB")


if __name__ == "__main__":
    main()
