"""Has a fork server run a program: `python client.py SOCKET ARGUMENTS...`.

The program gets this process's variables, directory, open files and namespaces. It receives the signals that this one
can catch, and dies if this one is killed. This process ends as the program does.
It imports the C modules directly, since their wrappers would double its startup time.
"""

import _signal
import _socket
import os
import sys

NAMESPACES = [f"/proc/self/ns/{kind}" for kind in ("net", "uts", "mnt")] if sys.platform == "linux" else []
FORWARDED = (_signal.SIGINT, _signal.SIGTERM, _signal.SIGHUP, _signal.SIGUSR1, _signal.SIGUSR2)


def hand_over(path, arguments):
    """Never returns. `arguments` are those of `python`."""
    files = _inherited_files()
    sent = files + [os.open(namespace, os.O_RDONLY) for namespace in NAMESPACES]
    header = " ".join(map(str, [os.getpid(), len(arguments), *files]))
    variables = [f"{name}={value}" for name, value in os.environ.items()]
    request = os.fsencode("\0".join([header, os.getcwd(), *arguments, *variables]))  # noqa: PTH109
    connection = _socket.socket(_socket.AF_UNIX)
    connection.connect(path)
    _signal.pthread_sigmask(_signal.SIG_BLOCK, FORWARDED)  # the program may be running before we know its pid
    connection.sendmsg([pack(len(request))], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, b"".join(map(pack, sent)))])
    connection.sendall(request)
    for file in set(sent) - {0, 1, 2}:
        os.close(file)  # so that the other end of a pipe sees when the program closes it

    program = receive(connection)
    for number in FORWARDED:
        _signal.signal(number, lambda number, _: _send_signal(program, number))
    _signal.pthread_sigmask(_signal.SIG_UNBLOCK, FORWARDED)
    code = receive(connection)
    if code < 0:
        if -code != _signal.SIGKILL:
            _signal.signal(-code, _signal.SIG_DFL)
        _signal.raise_signal(-code)
    os._exit(code)


def pack(number):
    return number.to_bytes(4, sys.byteorder, signed=True)


def receive(connection):
    if not (data := connection.recv(4, _socket.MSG_WAITALL)):
        os.write(2, b"the fork server has ended\n")
        os._exit(1)
    return int.from_bytes(data, sys.byteorder, signed=True)


def _inherited_files():
    files = []
    for file in map(int, os.listdir("/dev/fd")):  # noqa: PTH208
        try:
            if os.get_inheritable(file):
                files.append(file)
        except OSError:  # that of the listing itself
            continue
    return files


def _send_signal(pid, number):
    try:
        os.kill(pid, number)
    except ProcessLookupError:  # its exit code is on the way
        return


if __name__ == "__main__":
    hand_over(sys.argv[1], sys.argv[2:])
