#!/usr/bin/env python3
"""Measures `weft outbox run`, in front of one weft and three static shards.

Eight clients of pgbench commit 100,000 rows, each with a job of 200 bytes and a write to each of the other two shards. The database does
not sync, which favours these clients. Then a relay drains the rows, applies lone rows, and drains a larger backlog.

It fails if the relay is slower than the clients, a lone row takes over 20 ms in the median, or the relay needs 64 MB.
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import redis

TESTS = Path(__file__).resolve().parent.parent.parent / "tests"
sys.path += [str(TESTS / "applications"), str(TESTS / "support")]
from servers import free_port, process, until  # noqa: E402
from targets import start  # noqa: E402

# These keys are on three different shards.
ROW = json.dumps([["RPUSH", "queue", "x" * 200], ["INCR", "count"], ["DEL", "page"]])
INSERT = "INSERT INTO weft_outbox (commands)"
COMMITS = 100_000
HUNG_AFTER_S = 1800
NOBODY = 65534


def program(name: str) -> Path:
    """A program of the latest PostgreSQL in Debian's place, or else from PATH."""
    return max((path.parent for path in Path("/usr/lib/postgresql").glob("*/bin/initdb")), default=Path()) / name


def start_database(folder: Path, running: ExitStack) -> str:
    """Returns its address."""
    folder.mkdir()
    user = NOBODY if os.getuid() == 0 else None
    if user:
        folder.parent.chmod(0o755)
        shutil.chown(folder, user)
    initdb = [str(program("initdb")), "--username=bench", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync", "data"]
    subprocess.run(initdb, check=True, stdout=subprocess.DEVNULL, user=user, cwd=folder)
    port = free_port()
    settings = ["--listen_addresses=127.0.0.1", f"--port={port}", "--unix_socket_directories=", "--fsync=off"]
    log = folder / "log"
    output = running.enter_context(log.open("wb"))
    server = running.enter_context(process([program("postgres"), "-D", "data", *settings], user=user, cwd=folder, stderr=output))
    address = f"host=127.0.0.1 port={port} user=bench dbname=postgres"
    until(lambda: subprocess.run([program("pg_isready"), "--quiet", "--dbname", address]).returncode == 0, server, log)
    return address


def execute(psql: subprocess.Popen[str], sql: str) -> None:
    assert psql.stdin and psql.stdout
    print(f"{sql};\n\\echo done", file=psql.stdin, flush=True)
    if psql.stdout.readline() != "done\n":
        sys.exit("the statement has failed")


def wait_for(client: redis.Redis, count: int, pause_s: float) -> float:
    """Returns the seconds until `count` rows are applied."""
    begun = time.monotonic()
    while client.get("count") != b"%d" % count:
        if time.monotonic() - begun > HUNG_AFTER_S:
            sys.exit(f"the count is {client.get('count')!r}, and not {count}")
        time.sleep(pause_s)
    return time.monotonic() - begun


def peak_megabytes(pid: int) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024 / 1e6


def measure(options: argparse.Namespace, folder: Path, running: ExitStack) -> bool:
    database = start_database(folder / "database", running)
    port = start(options, "static", folder, running, wefts=1).ports[0]
    client = redis.Redis(port=port, host="127.0.0.1", socket_timeout=60)
    command = [str(program("psql")), "--quiet", "--no-psqlrc", "--set=ON_ERROR_STOP=1", database]
    psql = running.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    execute(psql, subprocess.check_output([options.weft, "outbox", "schema"], text=True))
    relay = [options.weft, "outbox", "run", "--database", database, "--redis", f"redis://127.0.0.1:{port}"]

    script = folder / "insert.sql"
    script.write_text(f"{INSERT} VALUES ('{ROW}')")
    begun = time.monotonic()
    subprocess.run([program("pgbench"), "-n", "-c8", f"-t{COMMITS // 8}", "-f", script, database], check=True, stdout=subprocess.DEVNULL)
    committed = COMMITS / (time.monotonic() - begun)
    print(f"eight clients commit {committed:,.0f} rows a second")

    lags = []
    with process(relay):
        first = COMMITS / wait_for(client, COMMITS, 0.02)
        print(f"{COMMITS:,} rows drain at {first:,.0f} a second, {first / committed:.2f} times that")
        for number in range(1, 201):
            # The pauses vary, so that the rows do not fall into step with the relay's polls.
            time.sleep(0.013 + number % 11 / 1000)
            execute(psql, f"{INSERT} VALUES ('{ROW}')")
            lags.append(1000 * wait_for(client, COMMITS + number, 0.0005))
    print(f"a lone row takes {statistics.median(lags):.1f} ms in the median, and 99 % take up to {sorted(lags)[-3]:.1f} ms")

    execute(psql, f"{INSERT} SELECT '{ROW}' FROM generate_series(1, {options.backlog})")
    with process(relay) as draining:
        second = options.backlog / wait_for(client, COMMITS + len(lags) + options.backlog, 0.02)
        peak = peak_megabytes(draining.pid)
    print(f"{options.backlog:,} rows drain at {second:,.0f} a second, {second / committed:.2f} times the commits, with {peak:.0f} MB")
    return bool(min(first, second) >= committed and statistics.median(lags) <= 20 and peak < 64)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--weft", type=Path, required=True, help="the program")
    parser.add_argument("--server", default=str(TESTS / ".venv/bin/redis8-server"), help="the program of the shards")
    parser.add_argument("--backlog", type=int, default=1_000_000, help="the rows of the larger backlog")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as running:
        if not measure(options, Path(folder), running):
            sys.exit("FAILED: the relay has missed a limit")


if __name__ == "__main__":
    main()
