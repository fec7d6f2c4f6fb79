"""Starts servers and other processes for the runners in Python, so that none outlives its runner."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time

START_S = 60


@contextlib.contextmanager
def serving(command, port, log):
    """A server that answers PING on `port`, and writes to the file `log`. A panic in that log fails the run."""
    with log.open("wb") as output, process(command, stdout=output, stderr=output) as server:
        until(lambda: answers(port), server, log)
        yield server
    _, panicked, rest = log.read_text(errors="replace").partition("panicked")
    if panicked:
        sys.exit(f"{log} has a panic:\n{panicked}{rest[:2000]}")


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as free:
        return free.getsockname()[1]


@contextlib.contextmanager
def process(command, **streams):
    """A process, and at the end neither it nor any of its children."""
    child = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True, **streams)
    try:
        yield child
    finally:
        for word, patience in ((signal.SIGTERM, 10), (signal.SIGKILL, None)):
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, word)
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(patience)


def answers(port):
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=1) as connection:
            connection.sendall(b"PING\r\n")
            return connection.recv(7) == b"+PONG\r\n"
    except OSError:
        return False


def until(condition, server, log):
    end = time.monotonic() + START_S
    while not condition():
        if server.poll() is not None or time.monotonic() > end:
            sys.exit(f"the server does not serve:\n{log.read_text()}")
        time.sleep(0.05)
