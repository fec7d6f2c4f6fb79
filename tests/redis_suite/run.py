#!/usr/bin/env python3
"""Runs the test suites of Redis, Valkey and redis-py through weft, and compares what passes with what passes against one plain server.

    run.py --weft PROGRAM --suite FOLDER [--of SUITE]... [--static] [--cluster] [--only UNIT]... [--write]

FOLDER is what `fetch.sh` filled; logs go there too, one for each suite, target and unit. A *target* is what a suite talks to: `direct`, a
plain server; `static`, weft before three single servers; `cluster`, weft before a cluster of three nodes. The direct run
tells which tests there are, so that those lost when a unit stops early are counted as failed; it is done once and kept.

`known.tsv` lists the failures there are, each with its reason. Any other is new and makes this exit with 1; so nothing that has once
passed fails unnoticed. One that is listed and passes is told, to be taken out; `--write` does that, and adds the new ones with `?` as
their reason.

Each unit has weft and servers of its own: what a unit leaves behind harms no other, and a failure shows again with `--only`.
"""

import argparse
import contextlib
import random
import signal
import socket
import sys
import tempfile
from collections import defaultdict, namedtuple
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent / "support"))
from servers import process, serving
from suites import SUITES

TARGETS = ("static", "cluster")
KNOWN = Path(__file__).parent / "known.tsv"
HEADER = "suites\ttarget\tunit\thow\ttest\treason\n"

# A single test may take half a minute, and longer on a busy machine.
HUNG_AFTER_S = 240

# A known failure. `how` is `fails`; `flaky`, which may also pass; or `skipped`, which is not run and counts as failed, mostly
# because it would spoil the tests after it. A line of the file may name several suites, and `both` targets.
Known = namedtuple("Known", "suite target unit how test reason")


def main():
    options = arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    known, told, new = read_known(), [], []
    for suite, units in options.units:
        suite.prepare(options.suite / suite.name)
        print(f"{suite.name:19} direct" + "".join(f"  {target:>24}" for target in options.targets), flush=True)
        table = []
        for unit in units:
            expected = direct(options, suite, unit)
            row = [sum(expected.values())]
            for target in options.targets:
                where = (suite.name, target, unit)
                listed = [failure for failure in known if failure[:3] == where]
                passed = run(options, suite, target, unit, [failure.test for failure in listed if failure.how == "skipped"])
                failed = {test for test, times in expected.items() if passed[test] < times}
                new += [Known(*where, "fails", test, "?") for test in sorted(failed - {failure.test for failure in listed})]
                told += [failure for failure in listed if failure.test not in failed and failure.how != "flaky"]
                row.append(sum((passed & expected).values()))
            table.append(row)
            print(line(unit, row), flush=True)
        print(line("total", [sum(column) for column in zip(*table)]), end="\n\n")
    if options.write:
        write_known([failure for failure in known if failure not in told] + new)
    for failure in told:
        print(f"known to fail, and passes: {' '.join(failure[:3])}: {failure.test}")
    for failure in new:
        print(f"fails: {' '.join(failure[:3])}: {failure.test}")
    if new:
        sys.exit(f"{len(new)} tests fail that are not in {KNOWN.name}; the logs are in {options.suite}/log")


def arguments():
    parser = argparse.ArgumentParser()
    parser.add_argument("--weft", type=Path, required=True)
    parser.add_argument("--suite", type=Path, required=True)
    parser.add_argument("--of", action="append", choices=[suite.name for suite in SUITES])
    for target in TARGETS:
        parser.add_argument(f"--{target}", dest="targets", action="append_const", const=target)
    parser.add_argument("--only", action="append", default=[], metavar="UNIT")
    parser.add_argument("--timeout", type=int, default=HUNG_AFTER_S, metavar="SECONDS", help="without progress the unit is given up")
    parser.add_argument("--write", action="store_true")
    options = parser.parse_args()
    options.targets = options.targets or TARGETS
    options.weft = options.weft.resolve()
    options.suite = options.suite.resolve()
    suites = [suite for suite in SUITES if not options.of or suite.name in options.of]
    only = {unit.removeprefix("unit/") for unit in options.only}
    if unknown := only.difference(*(suite.units for suite in suites)):
        parser.error(f"no such unit: {', '.join(sorted(unknown))}")
    options.units = [(suite, units) for suite in suites if (units := [unit for unit in suite.units if not only or unit in only])]
    return options


def line(unit, row):
    """A line of the table: what passes against a plain server, then for each target what passes and what does not."""
    return f"{unit:20} {row[0]:5}" + "".join(f"  {passed:5} passed {row[0] - passed:4} failed" for passed in row[1:])


def read_known():
    """The failures, each for one suite and one target."""
    with KNOWN.open() as file:
        if file.readline() != HEADER:
            sys.exit(f"{KNOWN} does not begin with {HEADER!r}")
        rows = [Known(*row.rstrip("\n").split("\t")) for row in file]
    return [Known(suite, target, *row[2:]) for row in rows for suite in row.suite.split() for target in TARGETS if row.target in (target, "both")]


def write_known(failures):
    """Failures that differ only in their suite or target share a line."""
    suites = defaultdict(set)
    for failure in failures:
        both = all(failure._replace(target=target) in failures for target in TARGETS)
        suites[failure._replace(suite="", target="both" if both else failure.target)].add(failure.suite)
    with KNOWN.open("w") as file:
        file.write(HEADER)
        for row in sorted(suites, key=lambda row: (row.unit, row.test, row)):
            file.write("\t".join(row._replace(suite=" ".join(sorted(suites[row])))) + "\n")


def direct(options, suite, unit):
    """The tests of `unit` that pass against a plain server, from the log of the first time."""
    log = log_of(options, suite, "direct", unit)
    return suite.passed_in(log.read_text(errors="replace")) if log.exists() else run(options, suite, "direct", unit)


def run(options, suite, target, unit, skipped=()):
    """Runs `unit`, and answers how often each test has passed."""
    log = log_of(options, suite, target, unit)
    log.parent.mkdir(parents=True, exist_ok=True)
    partial = log.with_suffix(".partial")
    with server(options, suite, target, log.with_suffix(".server")) as port, partial.open("wb") as output:
        command = suite.command(unit, port, options.timeout, skipped)
        with process(command, cwd=options.suite / suite.name, stdout=output, stderr=output) as tests:
            status = tests.wait()
    passed = suite.passed_in(partial.read_text(errors="replace"))
    # Nothing would be expected of weft, so a suite that cannot start would look like a success.
    if target == "direct" and status != 0 and not passed:
        sys.exit(f"{unit} of {suite.name} does not run on a plain server: see {partial}")
    partial.rename(log)
    return passed


def log_of(options, suite, target, unit):
    return options.suite / "log" / suite.name / target / (unit.replace("/", "-") + ".log")


@contextlib.contextmanager
def server(options, suite, target, log):
    """What the suite talks to, on a free port."""
    port = listening_port()
    # A server would load the dump that another one has left, which may be of a later version.
    with tempfile.TemporaryDirectory() as folder:
        if target == "direct":
            command = [suite.server, "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--appendonly", "no", "--dir", folder]
        else:
            command = [options.weft, "dev", "--shards", "3", "--mode", target, "--listen", f"127.0.0.1:{port}", "--server", suite.server]
        with serving(command, port, log):
            yield port


def listening_port():
    """A free port below those that the system hands out. `weft dev` takes some of these for its shards before it listens."""
    while True:
        port = random.randrange(20000, 32768)
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


if __name__ == "__main__":
    main()
