"""Causes an incident, and reads the console in Chromium: `browser_incidents.py NAME WEFT FOLDER`. Leaves screenshots in FOLDER.

NAME is one of the functions at the end. The servers run with weft's shipped times, as an operator has them.
"""

import contextlib
import hashlib
import json
import os
import re
import select
import signal
import socket
import socketserver
import ssl
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from servers import free_port, process
from webdriver import browser, eventually, listens

# Two static shards: the first has the key `b`, and the second the key `a`.
NEAR, FAR = "b", "a"


class Server:
    """A process that speaks the Redis protocol on `port`."""

    def __init__(self, command, port, is_awaited=True):
        self.port = port
        self.process = stack.enter_context(process(list(map(str, command)), cwd=folder, stdout=subprocess.DEVNULL))
        stack.callback(self.process.kill)
        if is_awaited:
            eventually(f"{command} listens", lambda: listens(port))

    def send(self, *commands):
        """Sends inline commands on a new connection, and returns that."""
        connection = stack.enter_context(socket.create_connection(("127.0.0.1", self.port), timeout=60))
        connection.sendall("".join(f"{command}\r\n" for command in commands).encode())
        return connection

    def run(self, *commands):
        """The same, and returns the replies."""
        with self.send(*commands, "QUIT") as connection, connection.makefile() as replies:
            return replies.read()


class Weft(Server):
    def __init__(self, topology, settings="", is_awaited=True):
        port, self.admin = free_port(), free_port()
        self.url = f"http://127.0.0.1:{self.admin}/"
        self.file = folder / f"{port}.yaml"
        self.file.write_text(f"listen: 127.0.0.1:{port}\nadmin: {self.admin}\nworkers: 1\ntopology: {topology}\n{settings}\n")
        super().__init__([program, "--config", self.file], port, is_awaited)

    def reshard(self, *options):
        return [program, "reshard", "--config", str(self.file), *options]


def shard(*options):
    port = free_port()
    command = [os.environ.get("WEFT_REDIS_SERVER", "redis-server"), "--bind", "127.0.0.1", "--port", port, "--save", "", "--dbfilename", f"{port}.rdb"]
    return Server([*command, "--repl-diskless-sync-delay", 0, *options], port)


def static(*shards):
    entries = [{"name": f"s{at}", "address": f"127.0.0.1:{one.port}"} for at, one in enumerate(shards)]
    return json.dumps({"static": {"shards": entries}})


def behind_tls(port):
    """The address of a proxy that ends TLS, and passes the bytes on to `port`."""
    certificate = folder / "proxy.pem"
    request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=127.0.0.1"]
    subprocess.run([*request, "-keyout", certificate, "-out", certificate], check=True, capture_output=True)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate)

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            with contextlib.suppress(OSError), context.wrap_socket(self.request, server_side=True) as outer, socket.create_connection(("127.0.0.1", port)) as inner:
                while True:
                    source = select.select([outer, inner], [], [])[0][0]
                    if not (data := source.recv(65536)):
                        return
                    (inner if source is outer else outer).sendall(data)

    proxy = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay)
    proxy.daemon_threads = True
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    return f"https://127.0.0.1:{proxy.server_address[1]}/"


def tile(title):
    return f'[data-title="{title}"] dd'


def has_anywhere(text):
    """Whether the page has `text`, visible or not."""
    return text in tab.evaluate("return document.body.textContent")


def a_frozen_weft_has_no_current_figures():
    weft = Weft(static(shard()))
    tab.open(weft.url)
    tab.must_show("#headline", "All is well")
    tab.must_show(tile("Commands"), "/s", meanwhile=lambda: weft.run("GET k"))
    weft.process.send_signal(signal.SIGSTOP)
    # This line means that the request is still in flight, so the page has not waited for its time-out.
    tab.must_show("#status", "weft does not answer", "It may be frozen", "not current")
    assert tab.text(tile("Commands")).strip() == "–"
    tab.must_fit("frozen", 1280)
    weft.process.send_signal(signal.SIGCONT)
    tab.must_show("#headline", "All is well")
    tab.click("#pause")
    tab.must_show("#status", "This page is paused", "not current")


def a_login_behind_tls_lasts_until_its_password_changes():
    weft = Weft(static(shard()), "password: sesame")
    weft.run("AUTH sesame", *["GET cart:4711"] * 2000)
    tab.open(behind_tls(weft.admin))
    tab.must_show("#login", "This weft has a password")
    tab.type("#password", "wrong\n")
    tab.must_show("#login", "wrong")
    tab.type("#password", "sesame\n")
    tab.must_show("#keys", "cart:4711")
    tab.ask("/refresh")
    tab.must_show("#shards", "primary")
    assert not tab.text("#login")
    tab.click("#leave")
    assert not has_anywhere("cart:4711")
    tab.ask("/refresh")
    tab.must_show("#login", "This weft has a password")
    tab.type("#password", "sesame\n")
    tab.must_show("#keys", "cart:4711", meanwhile=lambda: weft.run("AUTH sesame", *["GET cart:4711"] * 200))
    weft.file.write_text(weft.file.read_text().replace("sesame", "another"))
    weft.process.send_signal(signal.SIGHUP)
    tab.must_show("#login", "wrong")
    assert not has_anywhere("cart:4711") and not has_anywhere("primary 127")
    assert tab.evaluate("return sessionStorage.length") == 0


def the_form_stays_where_no_password_is_needed():
    weft = Weft(static(shard()))
    weft.run("ACL SETUSER ada on >sesame +@all ~*")
    tab.open(weft.url)
    tab.must_show("#enter", "Log in")
    tab.click("#enter")
    tab.type("#password", "any")
    tab.await_polls(2)
    tab.type("#password", "thing\n")
    tab.must_show("#login", "not logged in", "default has no password")
    tab.type("#user", "ada")
    tab.type("#password", "wrong\n")
    tab.must_show("#login", "wrong")
    tab.await_polls(2)
    tab.type("#password", "sesame\n")
    tab.must_show("#leave", "Log out ada")
    eventually("the form closes", lambda: not tab.text("#login"))


def a_slow_script_stays_listed_with_its_caller():
    weft = Weft(static(shard()))
    script = "-- <b>totals</b>\nfor step = 1, 1e8 do end"
    weft.run("CLIENT SETNAME nightly", f"EVAL {json.dumps(script)} 0")

    def is_outweighed():
        weft.run(*[f'EVAL "return {number}" 1 k' for number in range(10)] * 50)
        return re.findall(r"\b[0-9a-f]{40}\b", weft.run("WEFT SCRIPTS")).index(digest) == 10

    digest = hashlib.sha1(script.encode()).hexdigest()
    eventually("the trivial scripts have taken more time", is_outweighed)
    tab.open(weft.url)
    tab.must_show(f'#scripts [data-key="{digest}"]', "-- <b>totals</b>", digest, "nightly")
    for width in (1280, 390):
        tab.must_fit("scripts", width)
    weft.run(f"EVAL {json.dumps(script)} 0")
    tab.must_show("#outliers", "SLOWLOG has a request of")


def commands_shares_and_odd_keys_are_shown_as_they_are():
    weft = Weft(static(shard(), shard()))
    weft.run(*['SET "" 1'] * 1700, *['SET " two  blanks " 1'] * 1700, *[f"SET {'k' * 300} 1"] * 1600)
    tab.open(weft.url)
    tab.await_polls(2)
    assert "SET" in tab.text("#commands")
    tab.must_show("#keys", '""', "the empty name", '" two  blanks "', "k…", "cut after 256 bytes")
    tab.must_show(tile("Of these, across shards"), "100 %", meanwhile=lambda: weft.run("MULTI", f"INCR {NEAR}", f"INCR {FAR}", "EXEC"))
    for width in (1280, 390):
        tab.must_fit("traffic", width)

    def has_no_share():
        weft.run("MULTI", f"INCR {NEAR}", "EXEC")
        return tab.text(tile("Of these, across shards")).strip() == "0 %"

    eventually("the share is 0 %", has_no_share)


def a_reshard_is_shown_from_its_start_to_its_end():
    weft, added = Weft(static(shard())), shard()
    weft.run(*[f"SET key:{number} 1" for number in range(3000)])
    tab.open(weft.url)
    stack.enter_context(process(weft.reshard("--add", f"new=127.0.0.1:{added.port}", "--rate", "40")))
    tab.must_show("#reshard", "% done, about", "left", "from s0 to new")
    subprocess.run(weft.reshard("--pause"), check=True)
    tab.must_show("#headline", "The reshard is paused")
    tab.must_show("#reshard", "It is paused", "from s0 to new")
    tab.must_fit("reshard", 1280)
    subprocess.run(weft.reshard("--resume", "--rate", "100000"), check=True)
    tab.must_show("#reshard", "It was completed")


def a_stalled_transaction_counts_once_and_its_client_is_named():
    near, far = shard(), shard()
    # With this lease, weft does not give the shard up before the MSET has reached it.
    owner, other = (Weft(static(near, far), "transactions: {lease_ms: 8000}") for _ in range(2))
    tab.open(other.url)
    client = owner.send("CLIENT SETNAME checkout", f"MSET {NEAR} 0 {FAR} 0")
    with client.makefile() as replies:
        assert [replies.readline(), replies.readline()] == ["+OK\n"] * 2
    far.process.send_signal(signal.SIGSTOP)
    client.sendall(f"MSET {NEAR} 1 {FAR} 1\r\n".encode())
    eventually("the key is locked", lambda: "tid" in other.run(f"WEFT TXN LOCKS {NEAR}"))
    other.send("CLIENT SETNAME shop", *[f"GET {NEAR}"] * 20)
    tab.must_show("#waiting", "shop", f"GET {NEAR}")
    tab.must_show("#outliers", "A request has waited for")
    tab.must_show("#locks", "checkout", f"MSET {NEAR} {FAR}", "at another weft")

    def is_in_doubt():
        counts = re.match(r"(\d+) transactions? in doubt, (\d+) under way", tab.text("#transactions-note"))
        assert not counts or int(counts[1]) + int(counts[2]) <= 1, counts
        return counts and counts[1] == "1"

    eventually("it is in doubt", is_in_doubt)
    tab.must_show("#status", "shard s1 does not answer", "frozen")
    tab.must_show("#locks", "checkout", "waits for shard s1")
    for width in (1280, 390):
        tab.must_fit("stalled", width)
    far.process.send_signal(signal.SIGCONT)
    tab.must_show("#status", "until a few seconds ago: shard s1")


def settle_for_ever():
    """Starts an endless script that locks `b`, `c`, `a` and `d`, and blocks the first shard. Opens another weft's console, and returns that weft."""
    # The shard only seems silent, because it never gets to answer BUSY.
    near, far = shard("--busy-reply-threshold", 600_000), shard()
    times = "upstream: {reply_timeout_ms: 120000}\ntransactions: {patience_ms: 120000, lock_wait_timeout_ms: 120000}"
    owner, other = (Weft(static(near, far), times) for _ in range(2))
    tab.open(other.url)
    tab.must_show("#headline", "All is well")
    script = "-- settle\nwhile true do end return redis.call('DEL', unpack(KEYS))"
    owner.send("CLIENT SETNAME billing", f"EVAL {json.dumps(script)} 4 {NEAR} c {FAR} d")
    tab.must_show("#status", "shard s0 does not answer")
    return other


def a_script_that_blocks_a_shard_does_not_hide_its_locks():
    weft = settle_for_ever()
    weft.send(f"GET {NEAR}")
    tab.must_show("#waiting", f"GET {NEAR}")
    weft.send(f"GET {FAR}")
    tab.must_show("#locks", "billing", "-- settle", "at another weft")
    # That look at the locks has asked the blocked shard too, which must not put off the next one.
    weft.send("GET d")
    tab.must_show("#waiting", "GET d")
    tab.await_polls(2)
    assert "d" in tab.text("#locks tbody").splitlines(), tab.text("#locks-section")


def a_script_of_another_weft_is_named_at_the_shard_that_it_blocks():
    settle_for_ever()
    tab.must_show("#status", "A script of the client billing may be blocking it")
    tab.must_show("#locks", "billing", "-- settle", "at another weft", "may be blocking shard s0")
    for width in (1280, 390):
        tab.must_fit("blocked", width)


def the_lock_of_a_frozen_weft_is_shown_as_expired():
    near, far = shard(), shard()
    owner, other = (Weft(static(near, far), "transactions: {lease_ms: 8000, lock_wait_timeout_ms: 200}") for _ in range(2))
    tab.open(other.url)
    owner.run(f"MSET {NEAR} 0 {FAR} 0")
    far.run("CLIENT PAUSE 120000 WRITE")
    owner.send("CLIENT SETNAME checkout", f"MSET {NEAR} 1 {FAR} 1")
    eventually("the owner is named", lambda: "checkout" in other.run(f"WEFT TXN LOCKS {NEAR}"))
    owner.process.send_signal(signal.SIGSTOP)
    far.run("CLIENT UNPAUSE")
    assert "LOCKWAIT" in other.run(f"GET {NEAR}")
    tab.must_show("#locks", "checkout", "lease expired", "Its weft may have stopped")


def a_starting_weft_says_what_it_waits_for():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        seed = f"127.0.0.1:{silent.getsockname()[1]}"
        weft = Weft(f'{{cluster: {{seeds: ["{seed}"]}}}}', is_awaited=False)
        eventually("the admin port is open", lambda: listens(weft.admin))
        tab.open(weft.url)
        tab.must_show("#status", "weft is starting", f"It waits for {seed}")


def a_shard_without_its_replica_fits_a_phone():
    primary = shard()
    replica = shard("--replicaof", "127.0.0.1", primary.port)
    eventually("the replica is in sync", lambda: "state=online" in primary.run("INFO replication"))
    weft = Weft(static(primary, shard()))
    tab.open(weft.url)
    tab.must_show("#shards", "replicas", meanwhile=lambda: weft.run(f"MSET {NEAR} 1 {FAR} 1"))
    weft.run(f"MSET {NEAR} 1 {FAR} 1")
    replica.process.kill()
    tab.must_show("#shards", "unprotected", meanwhile=lambda: weft.run(f"MSET {NEAR} 1 {FAR} 1"))
    tab.must_fit("unprotected", 390)


name, program, screenshots = sys.argv[1], os.path.abspath(sys.argv[2]), Path(sys.argv[3])
with contextlib.ExitStack() as stack:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    tab = stack.enter_context(browser(screenshots))
    globals()[name]()
