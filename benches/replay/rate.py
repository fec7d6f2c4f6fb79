#!/usr/bin/env python3
"""Times `weft replay` on the log of a shop, and then on ten times as many requests.

It fails below 5,000 requests a second, or if the longer log takes clearly more memory. That is the memory of the replay with its weft.
The temporary servers hold the shop's keys, and are not counted. The log goes to a temporary file, of about 100 bytes a request.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "advise"))
from speed import LIMITER, log

REQUESTS = 1_000_000
RATE_MIN = 5_000
GROWTH_MAX = 1.25
SCRIPT = "local n = redis.call('INCR', KEYS[1]) redis.call('HSET', (KEYS[1]:gsub('count$', 'meta')), 'seen', 1) return n"


def write_log(path: Path, requests: int) -> None:
    """The shop of `speed.py`, whose rate limiter gets a text."""
    with path.open("w") as file:
        for line in log():
            is_request = " lua] " not in line
            if requests <= 0 and '"GET"' in line:
                return
            requests -= is_request
            file.write(line.replace(f'"EVALSHA" "{LIMITER}"', f'"EVAL" "{SCRIPT}"'))


def peak_mib(pid: int) -> float:
    """The most memory that the process has had so far, without its children."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next((int(line.split()[1]) / 1024 for line in lines if line.startswith("VmHWM:")), 0.0)


def measure(weft: str, requests: int, rules: list[str]) -> tuple[float, float]:
    """Replays so many `requests`, and returns their rate and the memory in MiB."""
    with tempfile.TemporaryDirectory() as name:
        path, output = Path(name, "monitor.log"), Path(name, "report.json")
        write_log(path, requests)
        command = [weft, "replay", "--json", "--from", str(path), *(f"--affinity={rule}" for rule in rules)]
        began, mib = time.monotonic(), 0.0
        with output.open("w") as file, subprocess.Popen(command, stdout=file) as replay:
            while replay.poll() is None:
                mib = max(mib, peak_mib(replay.pid))
                time.sleep(0.1)
        if replay.returncode:
            sys.exit(f"FAILED: exit code {replay.returncode}\n{output.read_text()}")
        report = json.loads(output.read_text())
    count = sum(report["requests"].values())
    rate: float = count / report["seconds"]
    print(f"{count:,} requests: {rate:,.0f} a second, {mib:.0f} MiB; {time.monotonic() - began:.0f} s with {report['keys']['equal']:,} keys")
    return rate, mib


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--weft", metavar="PROGRAM", required=True)
    parser.add_argument("--requests", type=int, default=REQUESTS, help="of the shorter log")
    parser.add_argument("--affinity", metavar="RULE", action="append", default=[], help="such as 'rate:{id}:*' and 'cart:{id}:*'")
    options = parser.parse_args()
    short_rate, short_mib = measure(options.weft, options.requests, options.affinity)
    long_rate, long_mib = measure(options.weft, 10 * options.requests, options.affinity)
    if min(short_rate, long_rate) < RATE_MIN or long_mib > GROWTH_MAX * short_mib:
        sys.exit(f"FAILED: the limits are {RATE_MIN:,} requests a second, and {GROWTH_MAX} times the memory")


if __name__ == "__main__":
    main()
