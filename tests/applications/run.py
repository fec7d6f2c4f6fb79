#!/usr/bin/env python3
"""Runs applications of Redis, unchanged, through two wefts that have the default settings.

    run.py --weft PROGRAM [--packages FOLDER] [--server PROGRAM] [--static] [--cluster] [--only APPLICATION]... [--jobs NUMBER] [--replay]

FOLDER is what `setup.sh` filled. A *target* is what an application talks to: `direct`, one plain server; `static`, two wefts before three
single servers; `cluster`, two wefts before a Redis Cluster of three nodes. The direct run is the control: what fails there too is no fault
of weft.

Each application has a *driver*, which gets two ports as its last arguments, checks results and states, and exits with 0 if they are right.
It finds the servers' ports in the file `shards`, and weft in $WEFT. It may leave a file `figures` to be printed. Each run has servers
and wefts of its own, and a folder under FOLDER/log with the logs of all. Any failure makes this exit with 1. Beside the driver's time
stands the CPU time of the servers, as a multiple of the direct run's.

Then `aged.py` compares the cost of a job in fresh and aged queues. `--only aged` selects all of those, `--only aged-bullmq` one.

With `--replay`, `replayed.py` instead records each direct run, and has `weft replay` repeat it on static shards or, if asked, a cluster.

Debian, PyPI and npm have neither message_bus nor Redisson. They run if RUBYLIB and CLASSPATH lead to them, and count as skipped otherwise.
"""

import argparse
import contextlib
import os
import shutil
import signal
import sys
import time
from collections import Counter, namedtuple
from pathlib import Path

import aged
import replayed
from targets import TARGETS, cpu_seconds, drive, emptied, output_of, start

HERE = Path(__file__).resolve().parent

# Each driver takes some seconds, and far longer with a debug build on a busy machine.
HUNG_AFTER_S = 600

# `version` is a command that prints the version. If it fails, an application with a `found_by` is skipped, and any other fails.
# Only static shards get the `affinity` rules.
Application = namedtuple("Application", "driver version found_by server_options affinity", defaults=[None, (), ()])

EVICTING = ("--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru")


def applications(packages):
    python = packages / "venv/bin/python"

    def of_python(name):
        return [python, "-c", f"import importlib.metadata as packages; print(packages.version('{name}'))"]

    def of_node(name, folder="node"):
        return ["node", "-p", "require(process.argv[1]).version", packages / folder / "node_modules" / name / "package.json"]

    def of_ruby(name, module):
        return ["ruby", "-e", f"require '{name}'; require '{name}/version'; puts {module}::VERSION"]

    node = ["env", f"NODE_PATH={packages}/node/node_modules", "node"]
    bullmq = ["env", f"NODE_PATH={packages}/bullmq/node_modules", "node"]
    redisson = ["java", HERE / "WithRedisson.java"]
    outbox = [python, HERE / "outbox/relayed.py"]
    rails = ["env", f"GEM_PATH={packages}/rails:", "ruby", HERE / "outbox/with_rails.rb"]
    django = [python, HERE / "outbox/with_django.py"]
    return {
        "bullmq": Application([HERE / "with_bullmq.sh", packages / "bullmq"], of_node("bullmq", "bullmq")),
        "bullmq-bulk": Application([*bullmq, HERE / "with_bullmq_bulk.js"], of_node("bullmq", "bullmq")),
        "bullmq-flows": Application([*bullmq, HERE / "with_bullmq_flows.js"], of_node("bullmq", "bullmq"), affinity=("bullmq",)),
        "bull": Application([*node, HERE / "with_bull.js"], of_node("bull")),
        "bee-queue": Application([*node, HERE / "with_bee_queue.js"], of_node("bee-queue")),
        "socket.io": Application([*node, HERE / "with_socket_io.js"], of_node("socket.io")),
        "rate-limit-redis": Application([*node, HERE / "with_rate_limit.js"], of_node("rate-limit-redis")),
        "django-cacheops": Application([python, HERE / "with_cacheops.py"], of_python("django-cacheops")),
        "channels_redis": Application([python, HERE.parent / "libraries/channels_redis/drive.py"], of_python("channels_redis")),
        "fastapi-cache": Application([python, HERE / "with_fastapi_cache.py"], of_python("fastapi-cache2"), server_options=EVICTING),
        "limits": Application([python, HERE / "with_limits.py"], of_python("limits")),
        # Symfony's components do not know their own version.
        "symfony-cache": Application(["php", HERE / "with_symfony.php"], ["dpkg-query", "-Wf", "${Version}", "php-symfony-cache"]),
        "sidekiq": Application(["ruby", HERE / "with_sidekiq.rb"], of_ruby("sidekiq", "Sidekiq")),
        "sidekiq-queues": Application(["ruby", HERE / "with_sidekiq_queues.rb"], of_ruby("sidekiq", "Sidekiq")),
        "sidekiq-cost": Application(["ruby", HERE / "with_sidekiq_cost.rb"], of_ruby("sidekiq", "Sidekiq")),
        "outbox-rails": Application([*outbox, *rails], [*rails, "--version"]),
        "outbox-django": Application([*outbox, *django], [*django, "--version"]),
        "outbox-bullmq": Application([*outbox, "node", packages / "bullmq/with_bullmq.mjs"], of_node("bullmq", "bullmq")),
        "message_bus": Application(["ruby", HERE / "with_message_bus.rb"], of_ruby("message_bus", "MessageBus"), "RUBYLIB"),
        "redisson": Application(redisson, [*redisson, "--version"], "CLASSPATH"),
    }


def main():
    options = arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.environ["WEFT"] = options.weft
    outcomes, failures = Counter(), []
    print(" ".join(output_of([options.server, "--version"]).split()[:3]))
    if options.applications and not options.replay:
        print(line("application", "version", options.targets), flush=True)
    for name, application in options.applications.items():
        version = output_of(application.version)
        # Where the user has said where it is, or has asked for it by name, its absence is a failure.
        if not version and application.found_by and application.found_by not in os.environ and not options.only:
            outcomes["skipped"] += len(options.targets)
            print(line(name, "", [f"skipped: not installed; set {application.found_by}"]), flush=True)
            continue
        if options.replay:
            folder = options.packages / "log" / name / "replay"
            problem, summary = replayed.check(options, application.driver, application.server_options, application.affinity, folder)
            outcomes["failed" if problem else "passed"] += 1
            print(line(name, version or "?", [summary]), flush=True)
            if problem:
                failures.append(described(problem, folder))
            continue
        cells = []
        cpu = {}
        for target in options.targets:
            folder = options.packages / "log" / name / target
            problem, seconds, cpu[target] = run(options, application, target, folder)
            outcomes["failed" if problem else "passed"] += 1
            cost = f"{1000 * cpu[target]:.0f} ms" if target == "direct" else f"{cpu[target] / cpu['direct']:.1f} x"
            cells.append(f"{'FAILED' if problem else 'passed'} {seconds:5.1f} s, CPU {cost}")
            if problem:
                failures.append(described(problem, folder))
        print(line(name, version or "?", cells), flush=True)
        for target in options.targets:
            if (figures := options.packages / "log" / name / target / "figures").exists():
                print(line("", target, [figures.read_text()]), flush=True)
    if options.aged:
        aged.print_head()
    for name in options.aged:
        for problem, folder in aged.measure(options, name):
            outcomes["failed" if problem else "passed"] += 1
            if problem:
                failures.append(described(problem, folder))
    for failure in failures:
        print(failure)
    print(f"{outcomes['passed']} passed, {outcomes['failed']} failed" + (f", {outcomes['skipped']} skipped" if outcomes["skipped"] else ""))
    sys.exit(1 if failures else 0)


def arguments():
    parser = argparse.ArgumentParser()
    parser.add_argument("--weft", type=program, required=True, metavar="PROGRAM")
    parser.add_argument("--server", type=program, default="redis-server", metavar="PROGRAM")
    target_dir = Path(os.environ.get("CARGO_TARGET_DIR") or HERE.parent.parent / "target")
    parser.add_argument("--packages", type=Path, default=target_dir / "applications", metavar="FOLDER")
    for target in TARGETS[1:]:
        parser.add_argument(f"--{target}", dest="targets", action="append_const", const=target)
    parser.add_argument("--only", action="append", default=[], choices=[*applications(Path()), "aged", *aged.QUEUES])
    parser.add_argument("--replay", action="store_true")
    parser.add_argument("--jobs", type=int, default=10, metavar="NUMBER", help=f"in each of the {aged.ROUNDS} rounds of an aged queue")
    parser.add_argument("--timeout", type=int, default=HUNG_AFTER_S, metavar="SECONDS", help="after which a driver is given up")
    options = parser.parse_args()
    options.targets = [target for target in TARGETS if target in ("direct", *(options.targets or TARGETS))]
    options.packages = options.packages.resolve()
    if not (options.packages / "venv").exists():
        parser.error(f"the applications are not installed: {HERE}/setup.sh {options.packages}")
    options.applications = {name: it for name, it in applications(options.packages).items() if name in options.only or not options.only}
    options.aged = [name for name in aged.QUEUES if name in options.only or "aged" in options.only or not options.only]
    if options.replay:
        options.aged = []
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    return options


def program(name):
    """The absolute path of a program. Links stay, because a server reads from its name what it is."""
    path = shutil.which(name)
    if not path:
        raise argparse.ArgumentTypeError(f"{name} is no program")
    return os.path.abspath(path)


def line(name, version, cells):
    return (f"{name:17}{version:24}" + "".join(f"{cell:30}" for cell in cells)).rstrip()


def run(options, application, target, folder):
    """Runs the driver in `folder`. Answers what went wrong, if anything, how many seconds the driver took, and the servers' CPU time."""
    with contextlib.ExitStack() as running:
        ports, shards, _ = start(options, target, emptied(folder), running, more=application.server_options, affinity=application.affinity)
        (folder / "shards").write_text(" ".join(map(str, shards)))
        cpu_before = cpu_seconds(shards)
        began = time.monotonic()
        problem = drive(options, [*application.driver, *map(str, ports)], folder)
        seconds = time.monotonic() - began
        return problem, seconds, cpu_seconds(shards) - cpu_before


def described(problem: str, folder: Path) -> str:
    """A failure, with the end of its driver's log."""
    last = (folder / "driver.log").read_text(errors="replace").splitlines()[-20:]
    return "\n    ".join([f"fails: {folder.parent.name}, {folder.name}: {problem}; the logs are in {folder}", *last])


main()
