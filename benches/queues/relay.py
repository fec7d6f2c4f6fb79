"""A relay on the loopback that delays each request, by a millisecond unless told: `relay.py PORT SERVER_PORT [SECONDS]`."""

import select
import socket
import sys
import time
from collections import deque
from contextlib import suppress

DELAY_S = 0.001


class Relay:
    def __init__(self, port: int, server_port: int, delay_s: float) -> None:
        self.delay_s = delay_s
        self.listener = socket.create_server(("127.0.0.1", port))
        self.server_port = server_port
        self.peers: dict[socket.socket, socket.socket] = {}
        self.clients: set[socket.socket] = set()
        self.delayed: deque[tuple[float, socket.socket, bytes]] = deque()

    def run(self) -> None:
        while True:
            # Unlike epoll, select does not round its time-out up to a millisecond.
            timeout = max(0, self.delayed[0][0] - time.monotonic()) if self.delayed else None
            for ready in select.select([self.listener, *self.peers], [], [], timeout)[0]:
                if ready is self.listener:
                    self.accept()
                else:
                    self.receive(ready)
            while self.delayed and self.delayed[0][0] <= time.monotonic():
                send(*self.delayed.popleft()[1:])

    def accept(self) -> None:
        client, _ = self.listener.accept()
        server = socket.create_connection(("127.0.0.1", self.server_port))
        for end in client, server:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.peers |= {client: server, server: client}
        self.clients.add(client)

    def receive(self, source: socket.socket) -> None:
        data = b""
        with suppress(OSError):
            data = source.recv(65536)
        if source in self.clients:
            self.delayed.append((time.monotonic() + self.delay_s, self.peers[source], data))
        else:
            send(self.peers[source], data)
        if not data:
            del self.peers[source]
            self.clients.discard(source)


def send(target: socket.socket, data: bytes) -> None:
    """Passes `data` on. Empty data ends the connection."""
    with suppress(OSError):
        if data:
            target.sendall(data)
        else:
            target.shutdown(socket.SHUT_RDWR)


if __name__ == "__main__":
    Relay(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]) if sys.argv[3:] else DELAY_S).run()
