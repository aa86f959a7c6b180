"""The logins of `gradkv launch -H`, against an sshd on loopback.

They run with the system's OpenSSH, and with a second one in `$GRADKV_TEST_OPENSSH/bin` or `.venv-openssh/bin`, if there
is one. That should be 9.8 or later, which refuses an address after failed logins.
"""

import getpass
import os
import pty
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import termios
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.launched import GRADKV, Commands, reserved_port
from tests.server.command.ssh.test_jobs import TRAINS

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

SECOND = Path(os.environ.get("GRADKV_TEST_OPENSSH") or Path(__file__).parents[4] / ".venv-openssh") / "bin"
PATHS = {"system": f"{os.environ['PATH']}:/usr/sbin"}
if "GRADKV_TEST_OPENSSH" in os.environ or SECOND.is_dir():
    PATHS["second"] = f"{SECOND.absolute()}"
with_each_openssh = pytest.mark.parametrize("server", PATHS, indirect=True)
PASSPHRASE = "Enter passphrase"
SAVES = """
import os, signal, time
from pathlib import Path

folder = Path(os.environ["FOLDER"])
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("waiting")
signal.sigwait([signal.SIGTERM])
print("saving")
while not (folder / "gate").exists():
    time.sleep(0.05)
time.sleep(1)  # the work of saving
print("saved")
(folder / "saved").touch()
"""


class Server:
    """An sshd. All aliases lead to it: `locked*` with a key that has a passphrase, `behind*` by a jump through that."""

    def __init__(self, path, folder, port, commands):
        self.path, self.folder, self.port, self.commands = path, folder, port, commands
        self.ssh = [shutil.which("ssh", path=path), "-F", str(folder / "config")]
        for name, passphrase in (("host", ""), ("user", ""), ("locked", "open sesame")):
            keygen = ["ssh-keygen", "-q", "-a", "1", "-t", "ed25519", "-N", passphrase, "-f", folder / name]
            subprocess.run(keygen, check=True)
        (folder / "known_hosts").write_text(f"* {(folder / 'host.pub').read_text()}")
        (folder / "config").write_text(
            f"Host behind*\nProxyJump locked\nHost jumps\nProxyJump a\nHost shared\nControlPath {folder}/m\n"
            f"Host locked*\nIdentityFile {folder}/locked\nHost * !locked*\nIdentityFile {folder}/user\n"
            f"Host *\nHostName 127.0.0.1\nPort {port}\nUser {getpass.getuser()}\nIdentitiesOnly yes\nLogLevel QUIET\n"
            f"IdentityAgent none\nUserKnownHostsFile {folder}/known_hosts\nKexAlgorithms curve25519-sha256\n"
        )

    def start(self, *settings):
        folder = self.folder
        (folder / "sshd_config").write_text(
            f"ListenAddress 127.0.0.1:{self.port}\nHostKey {folder}/host\nPidFile none\nStrictModes no\n"
            f"AuthorizedKeysFile {folder}/user.pub {folder}/locked.pub\nPasswordAuthentication no\nMaxSessions 1\n"
            f"KbdInteractiveAuthentication no\nSetEnv HOME={folder}\n" + "\n".join(settings)
        )
        self.sshd = self.commands.start(shutil.which("sshd", path=self.path), "-De", "-f", f"{folder}/sshd_config")
        self.sshd.expect("Server listening")

    def logins(self):
        """Stop sshd, and return how many logins it has accepted, and how many have failed."""
        self.sshd.process.kill()
        log = self.sshd.finish(-signal.SIGKILL)
        return log.count("Accepted publickey"), len(re.findall("(closed|reset) by authenticating user", log))

    def argv(self, options, program):
        variables = f"-x FOLDER={self.folder} -x GATE={self.folder}/gate -x KVSTORE_KERNELS=numpy"
        launch = [*GRADKV, "launch", "--dashboard", "off", "--ssh-command", " ".join(self.ssh)]
        return [*launch, *options.split(), *variables.split(), "--", sys.executable, "-c", program]

    def launch(self, options, program):
        """The launcher has no terminal."""
        return self.commands.start("setsid", *self.argv(options, program))

    def launch_on_terminal(self, options, program):
        return Terminal(self.argv(options, program), self.commands)

    def processes(self, module):
        children = psutil.Process(self.sshd.process.pid).children(recursive=True)
        return [child for child in children if command_of(child)[-1:] == [f"kvstore.server.launch.ssh.{module}"]]


class Terminal:
    """A launcher in the foreground of a terminal."""

    def __init__(self, argv, commands):
        self.ours, self.theirs = pty.openpty()
        commands.callback(os.close, self.ours)
        commands.callback(os.close, self.theirs)
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self.theirs)
        environment = {**os.environ, "NO_COLOR": "1"}
        self.process = commands.enter_context(subprocess.Popen(["setsid", "--ctty", *argv], env=environment, **streams))
        commands.callback(self.process.kill)
        self.shown, self.deadline = "", time.monotonic() + commands.LIMIT

    def expect(self, text, times=1):
        while self.shown.count(text) < times:
            assert self._read(), f"{text!r} is not {times} times in:\n{self.shown}"

    def answer(self, prompt, text, times=1):
        self.expect(prompt, times)
        os.write(self.ours, text.encode())

    def finish(self, code=0):
        while self._read():
            pass
        assert self.process.poll() == code, self.shown
        return self.shown

    def _read(self):
        while time.monotonic() < self.deadline:
            has_exited = self.process.poll() is not None
            if select.select([self.ours], [], [], 0.05)[0]:
                self.shown += os.read(self.ours, 1 << 16).decode(errors="replace")
                self.shown = self.shown.replace("\r\n  ", " ")  # the launcher wraps its messages
                return True
            if has_exited:
                break
        return False


@pytest.fixture
def server(request, tmp_path_factory):
    path = PATHS[getattr(request, "param", list(PATHS)[-1])]
    if path == PATHS["system"] and shutil.which("sshd", path=path) is None:
        pytest.skip("OpenSSH's server is not installed: apt-get install openssh-server")
    if os.getuid() == 0:  # sshd then needs an empty directory, which its service unit would create
        Path("/run/sshd" if path == PATHS["system"] else "/var/empty").mkdir(mode=0o755, exist_ok=True)
    with reserved_port() as port, Commands() as commands:
        yield Server(path, tmp_path_factory.mktemp("ssh"), port, commands)


def command_of(process):
    with suppress(psutil.Error):
        return process.cmdline()
    return []


def terminate(processes):
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.terminate()


@with_each_openssh
def test_a_host_has_one_login_and_one_prompt_for_all_its_workers_and_their_restarts(server):
    server.start()
    launcher = server.launch_on_terminal("-H locked:4 --max-restarts 1", TRAINS)
    launcher.answer(PASSPHRASE, "open sesame\n")
    launcher.expect("| training", 4)
    server.processes("remote_join")[-1].kill()
    launcher.expect("its `join` was killed by signal 9; starting it again")
    launcher.expect("| training", 5)
    (server.folder / "gate").touch()
    shown = launcher.finish()
    assert set(re.findall(r"worker (\d) \| training", shown)) == set("0123")
    assert (shown.count(PASSPHRASE), server.logins()) == (1, (1, 1))


@with_each_openssh
def test_hosts_behind_a_jump_host_that_prompts_cost_it_one_failed_login(server):
    server.start()
    launcher = server.launch_on_terminal(
        "-H behind1,behind2,behind3,behind4", "print('up'); import signal; signal.pause()"
    )
    for times in range(1, 5):
        launcher.answer(PASSPHRASE, "open sesame\n", times)
    launcher.answer("| up", "\x03", 4)
    assert (launcher.finish(130).count(PASSPHRASE), server.logins()) == (4, (8, 1))


def test_a_wrong_passphrase_is_not_retried(server):
    server.start()
    launcher = server.launch_on_terminal("-H locked:2", "pass")
    for times in range(1, 4):  # ssh itself asks three times
        launcher.answer(PASSPHRASE, "wrong\n", times)
    assert re.search(r"cannot start worker 0 on locked: ssh failed \(.*Permission denied", launcher.finish(1))
    assert server.logins() == (0, 2)


def test_ctrl_c_at_a_prompt_ends_the_launch_and_restores_the_echo(server):
    server.start()
    launcher = server.launch_on_terminal("-H locked", "pass")
    launcher.answer(PASSPHRASE, "\x03")
    assert launcher.finish(130).count(PASSPHRASE) == 1
    assert termios.tcgetattr(launcher.theirs)[3] & termios.ECHO


@with_each_openssh
def test_a_dropped_login_is_retried_until_the_timeout(server):
    server.start("MaxStartups 1")
    with socket.create_connection(("127.0.0.1", server.port)) as pending:
        assert pending.recv(4) == b"SSH-"
        patient = server.launch("-H a:2", TRAINS)
        output = server.launch("-H a:2 --timeout 2", TRAINS).finish(1)
        assert re.search(r"worker 0 on a: its ssh connection was dropped \d times .*MaxStartups", output), output
        assert "Check that" not in output
        patient.expect("a dropped the ssh connection; retrying for up to 60 s")
    (server.folder / "gate").touch()
    assert patient.finish().count("| training") == 2
    assert server.logins() == (1, 0)


def test_a_connection_that_breaks_during_the_training_is_replaced_by_one_login(server):
    server.start()
    launcher = server.launch("-H localhost,a:2 --max-restarts 1", TRAINS)
    for _ in range(3):
        launcher.expect(r"\| training")
    (client,) = (
        one for one in psutil.Process(launcher.process.pid).children() if command_of(one)[:1] == server.ssh[:1]
    )
    client.kill()
    for _ in range(2):
        launcher.expect("lost the ssh connection to worker [12] on a; reconnecting")
    for _ in range(2):
        launcher.expect(r"worker [12] \| training")
    (server.folder / "gate").touch()
    assert "the job lost" not in launcher.finish()
    assert server.logins() == (2, 0)


@with_each_openssh
@pytest.mark.parametrize("host", ["jumps", "shared"])
def test_sigterm_to_all_processes_of_the_launcher_leaves_the_workers_time_to_save(server, host):
    server.start()
    options = f"-H {host}"
    if host == "shared":  # only a job without forwarding uses a ControlMaster
        server.commands.start(*server.ssh, "-MNv", "shared").expect("Entering interactive session")
        options += " --gossip"
    launcher = server.launch(options, SAVES)
    launcher.expect("waiting$")
    head = psutil.Process(launcher.process.pid)
    terminate([head, *head.children(recursive=True)])
    launcher.expect("saving$")
    (server.folder / "gate").touch()
    assert "worker 0 | saved" in launcher.finish(143)


def test_a_shutdown_of_the_host_ends_its_sshd_but_leaves_the_workers_time_to_save(server):
    server.start()
    launcher = server.launch("-H a", SAVES)
    launcher.expect("waiting$")
    processes = psutil.Process(server.sshd.process.pid).children(recursive=True)
    (remote,) = server.processes("remote")
    terminate(processes)
    launcher.expect("lost the ssh connection")
    (server.folder / "gate").touch()
    deadline = time.monotonic() + 30
    while command_of(remote):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    assert (server.folder / "saved").exists()
