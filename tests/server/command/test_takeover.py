"""The first machine vanishes with its disk, and a joined machine continues the job from its own checkpoint."""

import re
import shlex
import shutil
import signal
import sys
from importlib.util import find_spec

import numpy as np
import pytest

from kvstore.checkpoint.format import USER_STATE
from kvstore.checkpoint.periodic import latest_whole, parts_in
from kvstore.piggyback import is_piggyback_key
from kvstore.values.state import VALUE
from tests.launched import GRADKV, VARIABLES, Commands, reserved_port, torchrun

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not find_spec("torch"), reason="PyTorch is not installed: pip install '.[torch]' in a clone"),
]

# In a job that starts from scratch, all workers pause after step 15, which is between two rounds.
PROGRAM = """
import json, os, signal, sys
import torch
from kvstore.bindings.torch import LocalSteps

settings = json.loads(sys.argv[1])
dtype = getattr(torch, settings.pop("dtype", "float32"))
torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(30, 40), torch.nn.Linear(40, 1)).to(dtype)
if "WORLD_SIZE" in os.environ:
    torch.distributed.init_process_group("gloo")
    net = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.Adam(net.parameters(), 0.01)
local = LocalSteps(net, optimizer=optimizer, sync_every=6, **settings)
local.register_state(optimizer)
updates = [int(state["step"]) for state in optimizer.state.values()][:1]
print(f"begins at {local.steps} after {updates} updates\\n", end="", flush=True)
end = 30 if local.steps else 15
torch.manual_seed(local.replica)
while local.steps < end:
    net(torch.randn(8, 30, dtype=dtype)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    local.step()
    if local._link.worker:
        writer = local._link.worker.kvstore._checkpoints._writer
        for writing in filter(None, [writer._writing, *writer._writers]):
            writing.join(30)
if end == 15:
    print("pauses\\n", end="", flush=True)
    signal.pause()
local.finish()
print(f"ends with {sum(weight.double().sum().item() for weight in net.parameters())}\\n", end="", flush=True)
"""


class Job:
    """Three machines, each with a directory of its own. The first has no part in the others' state."""

    def __init__(self, commands, folder, command, join_options=()):
        self.commands, self.folder, self.command = commands, folder, command
        self.port = commands.enter_context(reserved_port())
        self.first = self.launch_first()
        self.joins = {name: self.join(name, self.first.token, join_options) for name in ("second", "third")}
        for machine in (self.first, *self.joins.values()):
            machine.expect("pauses")

    def on(self, machine, *arguments):
        (self.folder / machine).mkdir(exist_ok=True)
        variables = {"KVSTORE_STATE_DIR": str(self.folder / machine / "state"), "KVSTORE_DASHBOARD": "off"}
        in_folder = ["env", "--chdir", self.folder / machine]
        return self.commands.start(*in_folder, *GRADKV, *arguments, **VARIABLES | variables)

    def launch_first(self):
        options = f"-n 3 --remote-workers 2 --host 127.0.0.1:{self.port} --checkpoint-dir saved --checkpoint-every 1"
        return self.on("first", "launch", *options.split(), "--", *self.command)

    def join(self, machine, token, options=()):
        return self.on(machine, "join", *options, token, "--", *self.command)

    def lose_first(self, advice):
        self.first.process.kill()
        found = [join.expect(advice) for join in self.joins.values()]
        for join in self.joins.values():
            join.process.send_signal(signal.SIGINT)
        assert [join.wait() for join in self.joins.values()] == [130, 130]
        return found[0]

    def take_over(self):
        arguments = shlex.split(self.lose_first("^  gradkv launch (.*)")[1])
        arguments[arguments.index("--port") + 1] = str(self.commands.enter_context(reserved_port()))
        return self.on("second", "launch", "--host", "127.0.0.1", *arguments)


@pytest.fixture
def start(tmp_path, monkeypatch, preloaded):
    monkeypatch.delenv("KVSTORE_SECRET", raising=False)
    (tmp_path / "train.py").write_text(PROGRAM)

    def start(settings="{}", processes=1, **options):
        python = preloaded if processes == 1 else torchrun(preloaded, processes)
        return Job(commands, tmp_path, [*python, str(tmp_path / "train.py"), settings], **options)

    with Commands() as commands:
        yield start


@pytest.mark.parametrize(
    ("settings", "processes"),
    [
        ('{"fragments": 3, "delay": 1, "outer_momentum": 0.9}', 1),
        ('{"dtype": "bfloat16", "fragments": 2, "auto_scale": true}', 2),
    ],
)
def test_a_joined_machine_has_the_servers_weights_and_continues_the_job(start, tmp_path, settings, processes):
    job = start(settings, processes)
    [folder] = (tmp_path / "second/state").iterdir()
    servers, copy = latest_whole(tmp_path / "first/saved"), latest_whole(folder)
    assert (copy.round, copy.job) == (servers.round, servers.job) and len(parts_in(folder)) == 1
    theirs, own = servers.read(), copy.read()

    # Each machine records its own command, whose paths may differ.
    assert own.extra[USER_STATE].pop("gradkv/command") != theirs.extra[USER_STATE].pop("gradkv/command")
    assert own.extra[USER_STATE] == theirs.extra[USER_STATE] and own.optimizer == theirs.optimizer
    assert own.arrays.keys() == theirs.arrays.keys() - {key for key in theirs.arrays if is_piggyback_key(key)}
    for key, arrays in own.arrays.items():
        np.testing.assert_array_equal(arrays[VALUE], theirs.arrays[key][VALUE], strict=True)
    assert re.search(r"The copy has [1-9]\d* kB, and all files take up to \d+ kB", job.joins["second"].printed)

    second = job.take_over()
    assert "this machine waits up to 900 s" in job.joins["second"].printed
    shutil.rmtree(tmp_path / "first")
    machines = [second, job.join("third", second.token)]
    outputs = [machine.finish() for machine in machines]
    for output in outputs:
        assert "begins at 12 after [12] updates" in output, output
    assert len({line.partition("ends with")[2] for output in outputs for line in output.splitlines()} - {""}) == 1


def test_the_old_first_machine_gets_neither_machines_nor_files_of_the_new_one(start, tmp_path):
    job = start()
    second = job.take_over()
    second.expect("resuming from")
    old = job.launch_first()
    assert old.token == job.first.token
    before = {path: path.read_bytes() for path in (tmp_path / "first/saved").rglob("*") if path.is_file()}

    refusal = job.join("second", old.token).finish(2)
    assert "this machine has trained in run" in refusal and "begins at" not in refusal
    [copy] = (tmp_path / "third/state").iterdir()
    mixed = ["launch", "-n", "1", "--resume", copy, "--checkpoint-dir", tmp_path / "first/saved", "--", sys.executable]
    assert "of a run that does not continue" in job.on("third", *mixed).finish(2)
    assert {path: path.read_bytes() for path in (tmp_path / "first/saved").rglob("*") if path.is_file()} == before


def test_a_machine_may_decline_the_copy(start, tmp_path):
    job = start(join_options=["--no-local-checkpoints"])
    job.lose_first("has no copy of a checkpoint")
    assert not list(tmp_path.glob("*/state/*/*.server-*"))
