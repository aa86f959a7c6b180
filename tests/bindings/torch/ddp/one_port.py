"""Runs a program on the machines of a job of `gradkv launch` and `join`, and gives the program what it needs there."""

import hashlib
import io
import json
import logging
import os
import sys
from pathlib import Path

from tests.launched import GRADKV, TOKEN, Commands

VARIABLES = {"KVSTORE_KERNELS": "numpy", "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}


def run_machines(python, program, folder, sizes, *arguments, options=()):
    """Return the output of each machine. A size is the processes of its torchrun, or None for plain Python.

    The program gets a folder of its machine's own, and the arguments. All processes must have reported the same.
    """

    def command(number):
        (own := folder / f"machine{number}").mkdir(exist_ok=True)
        script = [*python, str(program), str(own), *arguments]
        if sizes[number] is None:
            return script
        torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", "--no-python"]
        return [*python, *torchrun, "--nproc-per-node", str(sizes[number]), *script]

    count = len(sizes)
    job = ["-n", str(count), "--remote-workers", str(count - 1), "--host", "127.0.0.1", "--dashboard", "off", *options]
    with Commands() as commands:
        commands.LIMIT = 240
        machines = [commands.start(*GRADKV, "launch", *job, "--", *command(0), **VARIABLES)]
        token = machines[0].expect(TOKEN)[0]
        for number in range(1, count):
            join = [*GRADKV, "join", token, "--", *command(number)]
            machines.append(commands.start(*join, KVSTORE_TRANSPORT="tcp", **VARIABLES))
            machines[-1].expect("starting worker")  # so that the machines get their ranks in order
        for machine in machines:
            machine.printed += machine.process.stdout.read()
        outputs = [machine.printed for machine in machines]
        assert [machine.process.wait() for machine in machines] == [0] * count, "\n".join(outputs)
    reports = [json.loads(path.read_text()) for path in folder.glob("machine*/report*.json")]
    assert len(reports) == sum(size or 1 for size in sizes)
    assert all(report == reports[0] for report in reports), reports
    return outputs


class Report:
    """In the program: what has to be equal in all processes, and the warnings of this one."""

    def __init__(self):
        self.folder = Path(sys.argv[1])
        self._digests = {}
        self._logged = io.StringIO()
        logging.getLogger("kvstore").addHandler(logging.StreamHandler(self._logged))

    def same_everywhere(self, name, tensor):
        self._digests[name] = hashlib.sha256(tensor.detach().numpy().tobytes()).hexdigest()

    def take_warnings(self):
        text = self._logged.getvalue()
        self._logged.seek(0)
        self._logged.truncate()
        return text

    def write(self):
        (self.folder / f"report{os.environ.get('LOCAL_RANK', 0)}.json").write_text(json.dumps(self._digests))
