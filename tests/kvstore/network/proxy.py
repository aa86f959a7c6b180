"""A TCP proxy on loopback that can limit the rate, reset its connections, or swallow their data."""

import contextlib
import socket
import struct
import threading
import time


class Proxy:
    """Listens at `address`. `rate` is in bytes per second, for each connection and direction."""

    def __init__(self, target, rate=None):
        self.target, self.rate = target, rate
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = self.listener.getsockname()
        self.connections = 0
        self._sockets, self._swallowed = [], set()
        threading.Thread(target=self._serve, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.reset()

    def reset(self):
        while self._sockets:
            with self._sockets.pop() as end, contextlib.suppress(OSError):
                end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                end.shutdown(socket.SHUT_RD)

    def swallow(self):
        """Lose all data of the present connections from now on, as after a change of address."""
        self._swallowed.update(self._sockets)

    def _serve(self):
        with contextlib.suppress(OSError):
            while True:
                self._sockets.append(near := self.listener.accept()[0])
                self._sockets.append(far := socket.create_connection(self.target))
                self.connections += 1
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=self._copy, args=ends, daemon=True).start()

    def _copy(self, source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(4096 if self.rate else 1 << 16):
                if source not in self._swallowed:
                    target.sendall(data)
                if self.rate:
                    time.sleep(len(data) / self.rate)
            if source not in self._swallowed:
                target.shutdown(socket.SHUT_WR)
