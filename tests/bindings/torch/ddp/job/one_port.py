"""Runs a program on the machines of a job of `gradkv launch` and `join`, and gives the program what it needs there."""

import hashlib
import io
import json
import logging
import os
import sys
from pathlib import Path

from tests.launched import Commands, finish_all, torchrun


def run_machines(python, program, folder, sizes, *arguments, options=()):
    """Return the output of each machine. A size is the processes of its torchrun, or None for plain Python.

    The program gets a folder of its machine's own, and the arguments. All processes must have reported the same.
    """

    def command(number):
        (own := folder / f"machine{number}").mkdir(exist_ok=True)
        if sizes[number] is None:
            return [*python, program, own, *arguments]
        return [*torchrun(python, sizes[number]), program, own, *arguments]

    count = len(sizes)
    job = ["-n", count, "--remote-workers", count - 1, "--host", "127.0.0.1", *options]
    with Commands() as commands:
        commands.LIMIT = 240
        machines = [commands.start_launcher(job, command(0))]
        for number in range(1, count):
            machines.append(commands.start_joiner(machines[0].token, command(number)))
            machines[-1].expect("starting worker")  # so that the machines get their ranks in order
        outputs = finish_all(machines)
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
