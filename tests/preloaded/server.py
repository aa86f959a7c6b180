"""A fork server: `python -m tests.preloaded.server LISTENER PRELOAD`. It ends when its standard input does.

LISTENER is the descriptor of its socket, and PRELOAD names a function of `imports`.
"""

import ctypes
import fcntl
import gc
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.preloaded import GC_THRESHOLD, client, imports, program

MAX_FILES = 250


@contextmanager
def started(preload, python=(sys.executable, "-u")):
    """Yield the path of a new server's socket. If `python` is a client, the server inherits another one's imports."""
    with tempfile.TemporaryDirectory() as folder:
        path = str(Path(folder, "socket"))
        with socket.create_server(path, family=socket.AF_UNIX) as listener:
            command = [*python, "-m", __name__, str(listener.fileno()), preload.__name__]
            environment = os.environ | {"OMP_NUM_THREADS": "1"}
            server = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], env=environment)
        with server:
            yield path


def client_command(path):
    """Return the command that takes Python's place."""
    return [sys.executable, "-I", "-S", client.__file__, path]


class Request:
    """What `client.hand_over` has sent."""

    def __init__(self, connection):
        self.connection = connection
        self._received = []

    def read(self):
        """Return False if the client has been killed."""
        try:
            packed, self._received, _, _ = socket.recv_fds(self.connection, 4, MAX_FILES)
            size = int.from_bytes(packed, sys.byteorder)
            with self.connection.makefile("rb") as incoming:
                data = incoming.read(size)
        except OSError:
            return False
        if not data or len(data) < size:
            return False
        header, self.folder, *words = os.fsdecode(data).split("\0")
        self._client, count, *self._numbers = map(int, header.split())
        self.arguments = words[:count]
        self._variables = dict(word.split("=", 1) for word in words[count:])
        return True

    def close_files(self):
        for file in self._received:
            os.close(file)

    def take_over(self):
        """Give this process the client's surroundings."""
        for number in client.FORWARDED:  # also if pytest was started with one ignored
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
        _enter(self._received[len(self._numbers) :])

        # Our descriptors may have numbers that the program expects its own at.
        above = max(self._numbers) + 1
        files = [self.connection.fileno(), *self._received[: len(self._numbers)]]
        lifeline, *copies = [fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, above) for file in files]
        self.connection.close()
        self.close_files()
        for copy, number in zip(copies, self._numbers, strict=True):
            os.dup2(copy, number)
            os.close(copy)
        _die_when_closed(lifeline)

        os.environ.clear()
        os.environ.update(self._variables)
        os.chdir(self.folder)
        tempfile.tempdir = None
        if sys.platform == "linux":
            _report_parent_of(self._client)


def serve(listener, preload):
    """Fork for each client, and send it the pid and later the exit code. Returns the request, in the new process."""
    gc.disable()  # imports make next to no garbage
    connections = {}
    woken, wake = socket.socketpair()
    wake.setblocking(False)
    signal.set_wakeup_fd(wake.fileno(), warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    while True:
        ready = select.select([listener, woken, sys.stdin], [], [])[0]
        if sys.stdin in ready:
            os._exit(0)
        if woken in ready:
            woken.recv(4096)
            _report_exits(connections)
            continue
        request = Request(listener.accept()[0])
        if request.read():
            preload(Path(request.folder, request.arguments[0]))
            gc.freeze()  # else each program's collections would walk, and so copy, all that was imported
            if (pid := os.fork()) == 0:
                break
            connections[pid] = request.connection
            _tell(request.connection, pid)
        else:
            request.connection.close()
        request.close_files()

    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for inherited in (listener, woken, wake, *connections.values()):
        inherited.close()
    gc.set_threshold(GC_THRESHOLD)
    gc.enable()
    return request


def _report_exits(connections):
    for pid in list(connections):
        has_ended, status = os.waitpid(pid, os.WNOHANG)
        if has_ended:
            with connections.pop(pid) as connection:
                _tell(connection, os.waitstatus_to_exitcode(status))


def _tell(connection, number):
    with suppress(OSError):  # the client was killed
        connection.sendall(client.pack(number))


def _enter(namespaces):
    """Move to the client's network, host name and mounts, where they differ."""
    own = [Path(path).stat().st_ino for path in client.NAMESPACES]
    for file, inode in zip(namespaces, own, strict=True):
        if os.fstat(file).st_ino != inode and ctypes.CDLL(None, use_errno=True).setns(file, 0):
            raise OSError(ctypes.get_errno(), "cannot enter a namespace")


def _die_when_closed(connection):
    """The kernel sends the signal, so a process that hangs dies too."""
    fcntl.fcntl(connection, fcntl.F_SETOWN, os.getpid())
    if sys.platform == "linux":  # the default, SIGIO, would not end a stopped process
        fcntl.fcntl(connection, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(connection, fcntl.F_SETFL, fcntl.fcntl(connection, fcntl.F_GETFL) | os.O_ASYNC)
    if select.select([connection], [], [], 0)[0]:  # it is closed already
        os._exit(1)


def _report_parent_of(pid):
    """Relays and supervisors end with the process that started them, which is the client's parent."""
    own, real_getppid, stat = os.getpid(), os.getppid, Path(f"/proc/{pid}/stat")

    def getppid():
        if os.getpid() != own:
            return real_getppid()
        return int(stat.read_bytes().rpartition(b")")[2].split()[1])

    os.getppid = getppid


if __name__ == "__main__":
    request = serve(socket.socket(fileno=int(sys.argv[1])), getattr(imports, sys.argv[2]))
    request.take_over()
    names = program.run(request.arguments)
