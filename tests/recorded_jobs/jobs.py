"""The recorded jobs, and how each is started, interrupted and continued. `machine.py` is their training script."""

import json
import shlex
import signal
from dataclasses import dataclass, field
from pathlib import Path

from tests.launched import GRADKV, VARIABLES, Commands, finish_all, reserved_port, torchrun
from tests.recorded_jobs.records import read_checkpoints, read_steps

SCRIPT = Path(__file__).with_name("machine.py")
EVEN = {"step": 1, "exchange": 0.6}
DELAYED = {"sync_every": 6, "delay": 2}
CHECKPOINT_ROUND, PAUSE_AT = 2, 16
"""With `DELAYED`, that round begins at step 12 and ends at step 14. So at step 16 no later one has begun."""
JOIN_STEPS = 11, 14
"""A joiner starts and enters at these steps. No round is in flight then, with `DELAYED` or in automatic rounds."""


@dataclass(frozen=True)
class Job:
    """One job with modelled timings, whose result depends on nothing else than the code.

    loop: a key of `LOOPS` in machine.py.
    sizes: the processes of each machine.
    event: what happens to the job. "join": the second machine comes late. "resume": all machines are killed, and
        start again from a periodic checkpoint. "takeover": the first is lost, and the second continues alone. "rerun":
        after its end, the job runs again from the script's own checkpoint. "group": nothing, but torchrun starts it.
    settings: of local steps. By default, rounds are automatic and nothing is compressed.
    options: for machine.py.
    """

    loop: str
    sizes: tuple[int, ...] = (1, 1)
    event: str | None = None
    settings: dict = field(default_factory=dict)
    options: dict = field(default_factory=dict)
    timings: dict = field(default_factory=EVEN.copy)

    @property
    def is_compressed(self):
        return self.settings.get("compression_params") is not None


def with_speeds(*seconds):
    return {"step": seconds, "exchange": 1.5}


DIVIDES = {"divides": True}
OWN_CHECKPOINTS = {"own_checkpoints": True}
JOBS = {
    "loop-diloco": Job(
        "own loop",
        settings={"sync_every": 5, "outer_lr": 0.7, "outer_momentum": 0.9},
        options={"sgd": True, "own_data": True},
    ),
    "loop-codec": Job("own loop", (1, 1, 1), settings={"compression_params": "auto"}, options=DIVIDES),
    "loop-fragments-rerun": Job("own loop", (1, 1), "rerun", DELAYED | {"fragments": 2}, DIVIDES | OWN_CHECKPOINTS),
    "loop-straggler": Job("own loop", options=DIVIDES | {"skips_steps": True}, timings=with_speeds(1, 2.5)),
    "loop-standby": Job("own loop", options={"skips_steps": True}, timings=with_speeds(1, 50)),
    "loop-ddp": Job("own loop", (2, 1), options=DIVIDES),
    "loop-fsdp-resume": Job("own loop", (2, 2), "resume", DELAYED, DIVIDES | {"fsdp": True}),
    "loop-join": Job("own loop", (1, 2), "join", DELAYED, DIVIDES | {"epochs": 2}),
    "loop-resume": Job("own loop", (1, 1), "resume", DELAYED, DIVIDES),
    "loop-own-data-resume": Job("own loop", (1, 1), "resume", {"sync_every": 6}, {"own_data": True}),
    "loop-takeover": Job("own loop", (1, 1), "takeover", DELAYED, DIVIDES),
    "loop-stream-resume": Job("own loop", (2, 1), "resume", DELAYED, {"stream": True}),
    "loop-teacher-join": Job("own loop", (1, 2), "join", DELAYED, {"teacher": True, "epochs": 2}),
    "loop-teacher-rerun": Job("own loop", (1, 1), "rerun", DELAYED, OWN_CHECKPOINTS | {"teacher": True}),
    "trainer-frozen-resume": Job("Trainer", (1, 1), "resume", DELAYED, {"frozen_base": True, "fixed_steps": True}),
    "trainer-codec": Job("Trainer", settings={"compression_params": "auto"}),
    "trainer-straggler": Job("Trainer", (1, 1, 1), options={"fixed_steps": True}, timings=with_speeds(1, 1, 2.5)),
    "trainer-ddp-rerun": Job("Trainer", (2, 1), "rerun", options=OWN_CHECKPOINTS),
    "trainer-fsdp-resume": Job("Trainer", (2, 2), "resume", DELAYED, {"fsdp": True, "fixed_steps": True}),
    "trainer-join": Job("Trainer", (1, 1), "join", DELAYED),
    "trainer-slow-link-join": Job("Trainer", (1, 1), "join", timings={"step": 1, "exchange": 2}),
    "trainer-takeover": Job("Trainer", (1, 1), "takeover", DELAYED),
    "accelerate-group": Job("accelerate", (2,), "group", options=DIVIDES),
    "accelerate-ddp-resume": Job("accelerate", (2, 1), "resume", DELAYED, DIVIDES),
    "accelerate-join": Job("accelerate", (1, 1), "join", DELAYED),
    "lightning-slow-link": Job("Lightning", timings=EVEN | {"changes": {6: {"exchange": 3}}}),
    "lightning-ddp-resume": Job("Lightning", (2, 1), "resume", DELAYED, {"fixed_steps": True}),
    "lightning-join": Job("Lightning", (1, 1), "join", DELAYED),
}


def record(job, python, folder):
    """Run the job in the empty `folder`, and return its steps and checkpoints."""
    (folder / "steps").mkdir()
    checkpoints = {}
    with Commands() as commands:
        commands.LIMIT = 400
        runner = _Runner(job, python, folder, commands)

        if job.event in ("resume", "takeover"):
            machines = runner.start_until_pause()
            checkpoints = read_checkpoints(folder, "interrupted")
            machines = runner.take_over(*machines) if job.event == "takeover" else runner.kill_and_resume(machines)
        elif job.event == "join":
            machines = runner.start_with_joiner()
        else:
            machines = runner.start()
        finish_all(machines)

        if job.event == "rerun":
            finish_all(runner.start(attempt=1))
    return read_steps(folder / "steps") | checkpoints | read_checkpoints(folder, "finished")


@dataclass
class _Runner:
    """Starts the machines of one job. Each has a folder of its own."""

    job: Job
    python: list[str]
    folder: Path
    commands: Commands

    def start(self, attempt=0, **options):
        """Start all machines, and return their commands."""
        job = self.job
        self._write_options(attempt, **options)
        if job.event == "group":
            return [self._on(0, *self._script(0))]

        flags = []
        if job.event in ("resume", "takeover"):
            # A checkpoint is skipped while another is written, so the second attempt has only the final one.
            flags = ["--checkpoint-dir", "saved", "--checkpoint-every", 1000 if attempt else CHECKPOINT_ROUND]
        if max(job.sizes) == 1 and job.event != "takeover":
            return [self._launch("-n", len(job.sizes), *flags)]
        launcher = self._launch("-n", 2, "--remote-workers", 1, *flags)
        return [launcher, self._join(launcher.token)]

    def start_with_joiner(self):
        self._write_options(0, join_steps=JOIN_STEPS)
        launcher = self._launch("-n", 1, "--max-workers", 2)
        token = launcher.token
        launcher.expect("waits for a joiner")
        return [launcher, self._join(token)]

    def start_until_pause(self):
        """Start all machines, and return their commands once every process pauses after the periodic checkpoint."""
        files = [f"disk0/saved/round-{CHECKPOINT_ROUND}.*.{name}" for name in ("server-0-of-1", "worker-0", "worker-1")]
        if max(self.job.sizes) > 1 or self.job.event == "takeover":  # The joined machine keeps a copy.
            files += [f"disk1/state/*/round-{CHECKPOINT_ROUND}.*.{name}" for name in ("server-0-of-1", "worker-1")]
        machines = self.start(pause_at=PAUSE_AT, awaited_files=files)

        processes = self.job.sizes if len(machines) > 1 else [sum(self.job.sizes)]
        for machine, count in zip(machines, processes, strict=True):
            for _ in range(count):
                machine.expect("pauses")
        return machines

    def kill_and_resume(self, machines):
        for machine in machines:
            machine.process.kill()
        for machine in machines:
            machine.wait()
        return self.start(attempt=1)

    def take_over(self, first, second):
        """Kill the first machine, and run the command that the second prints then."""
        first.process.kill()
        arguments = shlex.split(second.expect("^  gradkv launch (.*)")[1])
        second.process.send_signal(signal.SIGINT)
        second.wait()

        self._write_options(attempt=1)
        arguments[arguments.index("--port") + 1] = self.commands.enter_context(reserved_port())
        arguments[arguments.index("--checkpoint-every") + 1] = 1000
        return [self._on(1, *GRADKV, "launch", "--host", "127.0.0.1", *arguments, MACHINE="1")]

    def _write_options(self, attempt, **more):
        options = {"loop": self.job.loop, "settings": self.job.settings, "attempt": attempt, **self.job.options, **more}
        (self.folder / "options.json").write_text(json.dumps(options))

    def _script(self, machine):
        processes = self.job.sizes[machine]
        return [*(self.python if processes == 1 else torchrun(self.python, processes)), SCRIPT, self.folder]

    def _launch(self, *flags):
        return self._on(0, *GRADKV, "launch", "--host", "127.0.0.1", *flags, "--", *self._script(0))

    def _join(self, token):
        return self._on(1, *GRADKV, "join", token, "--", *self._script(1), MACHINE="1", KVSTORE_TRANSPORT="tcp")

    def _on(self, machine, *command, **variables):
        home = self.folder / f"disk{machine}"
        home.mkdir(exist_ok=True)
        variables |= {"KVSTORE_STATE_DIR": str(home / "state"), "KVSTORE_DASHBOARD": "off"}
        variables |= {"KVSTORE_TIMINGS": json.dumps(self.job.timings)}
        return self.commands.start("env", "--chdir", home, *command, **VARIABLES | variables)
