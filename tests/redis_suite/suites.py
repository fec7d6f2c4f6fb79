"""The suites: their units, the server that they need, how a unit starts, and how its log tells what has passed."""

import re
import shutil
from collections import Counter, namedtuple
from pathlib import Path

from servers import free_port

INSTALLED = Path(__file__).resolve().parent.parent / ".venv" / "bin"

UNITS = """protocol keyspace scan type/string type/incr type/list type/list-2 type/set type/zset type/hash type/stream
    type/stream-cgroups sort expire other multi quit pubsub scripting functions bitops bitfield geo hyperloglog dump info-command
    querybuf violations introspection introspection-2 tracking acl acl-v2 pause""".split()
# The tests of IPv6 change where the server listens.
TAGS = "-ipv6 -needs:debug -needs:repl -needs:reset -needs:config-maxmemory -slow -large-memory"

# On a plain Valkey 9.1.0 this test never ends, so the rest of its unit would not count.
HANGING = ["Partial command after blocking command is completed on unblock"]

# These ignore the address that they are given, and would talk to whatever listens at a fixed port.
FIXED_PORTS = """test_commands.py::TestRedisCommands::test_client_setinfo test_commands.py::TestRedisCommands::test_sync
    test_commands.py::TestRedisCommands::test_psync test_pubsub.py::TestPubSubRedisDown""".split()


class OfServer(namedtuple("OfServer", "name server units spreads")):
    """The suite of a server, in Tcl. If it `spreads`, its keys lose the hash tag that would keep those of a test on one shard."""

    def prepare(self, folder):
        for unit in self.units:
            path = folder / "tests" / "unit" / f"{unit}.tcl"
            text = path.read_bytes()
            # The suite skips the units about users on a server that it has not started itself. Only their later parts need that.
            changed = text.replace(b'{tags {"acl external:skip"}}', b'{tags {"acl"}}')
            if self.spreads:
                # Some tests know the length of a key. After a variable, the new letters must not become part of its name.
                changed = re.sub(rb"\$(\w+)\{t\}", rb"${\1}_t_", changed).replace(b"{t}", b"_t_")
            if changed != text:
                path.write_bytes(changed)
        # Valkey's suite does not start without its server, although it never runs it.
        if self.name.startswith("valkey"):
            link = folder / "src" / "valkey-server"
            link.parent.mkdir(exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(self.server)

    def command(self, unit, port, timeout, skipped):
        command = ["./runtest", "--host", "127.0.0.1", "--port", str(port), "--singledb", "--clients", "1", "--single", f"unit/{unit}"]
        command += ["--tags", TAGS, "--ignore-encoding", "--ignore-digest"]
        command += [word for test in [*HANGING, *skipped] for word in ("--skiptest", test)]
        # The suite's own server takes the first free port of the 32 before this one, so that runs do not disturb each other.
        command += ["--baseport", str(free_port() + 32)]
        # An unexpected error within a test fails only that test. Outside of a test, it ends only the current block.
        return [*command, "--durable", "--timeout", str(timeout)]

    def passed_in(self, log):
        plain = re.sub(r"\x1b\[[0-9;]*m", "", log)
        return Counter(re.findall(r"^\[ok\]: (.*) \(\d+ ms\)$", plain, re.MULTILINE))


class OfRedisPy(namedtuple("OfRedisPy", "name server units")):
    """The files of redis-py's suite that test commands on one server."""

    def prepare(self, folder):
        """Its tests for one server have few hash tags, so it runs unchanged."""

    def command(self, unit, port, timeout, skipped):
        url = f"redis://127.0.0.1:{port}/0"
        command = ["venv/bin/python", "-m", "pytest", f"tests/test_{unit}.py", f"--redis-url={url}", f"--redis-mod-url={url}"]
        command += [f"--deselect=tests/{test}" for test in [*FIXED_PORTS, *(f"test_{unit}.py::{test}" for test in skipped)]]
        return [*command, "-m", "not onlycluster and not redismod and not replica", f"--timeout={timeout}", "-rpfE", "--tb=short", "--color=no"]

    def passed_in(self, log):
        return Counter(re.findall(r"^PASSED \S+?::(.*)$", log, re.MULTILINE))


SUITES = [
    OfServer("redis-7", shutil.which("redis-server"), UNITS, spreads=False),
    OfServer("redis-8", INSTALLED / "redis8-server", UNITS, spreads=True),
    OfServer("valkey-9", INSTALLED / "valkey-server", [*UNITS, "hashexpire"], spreads=True),
    OfRedisPy("redis-py", INSTALLED / "redis8-server", "commands hash pipeline pubsub scripting function lock monitor encoding".split()),
]
