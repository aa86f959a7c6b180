"""Runs the trainings of `trainings.py` with two workers, and records a release's checkpoints.

Before a release, record its checkpoints, which `test_resume.py` then resumes in every later version::

    python -m tests.resume.jobs $(git rev-parse --short HEAD)
"""

import shutil
import sys
import tempfile
from pathlib import Path

from kvstore.launchers.resume import find_starting_point
from tests.kvstore.conftest import Job
from tests.launched import run_ranks
from tests.resume import trainings
from tests.resume.trainings import SAVE, SYNC_EVERY, Case, Run

RELEASES = Path(__file__).with_name("releases")

STORE_WAYS = ("periodic", "load", "resume")
"""A periodic checkpoint; a file of `kv.save` that `kv.load` reads; one that is passed to `--resume`."""
IN_THREADS = {
    "store": (*STORE_WAYS, "optimizer_states"),
    "array_local_steps": ("periodic", "state_dict"),
    "distributed_optimizer": STORE_WAYS,
    "trainer": (*STORE_WAYS, "save_states"),
    "trainer_on_servers": (*STORE_WAYS, "save_states"),
    "torch_local_steps": (*STORE_WAYS, "state_dict", "save_checkpoint"),
}
IN_PROCESS_GROUP = {
    "torch_local_steps": ("checkpoint_dict",),
    "codec_hook": ("state_dict",),
    "huggingface_compression": ("save_steps",),
    "huggingface_local_steps": ("save_steps",),
    "accelerate_compression": ("save_state",),
    "accelerate_local_steps": ("save_state",),
    "lightning_compression": ("model_checkpoint",),
    "lightning_local_steps": ("model_checkpoint",),
}
OPTIMIZER_ONLY = ("optimizer_states", "save_states")
"""These ways do not save the codec's state."""


def cases(recorded=False):
    """Return all cases, or those that a release records. These avoid `auto`, whose algorithm may change."""
    found = []
    for binding, ways in (*IN_THREADS.items(), *IN_PROCESS_GROUP.items()):
        codecs = ["topk", "auto"]
        if recorded:
            codecs = ["topk", "uncompressed"] if binding.endswith("local_steps") else ["topk"]
        for way in ways:
            found += [Case(binding, way, codec) for codec in (["uncompressed"] if way in OPTIMIZER_ONLY else codecs)]
    return found


def needs_process_group(case):
    return case.way in IN_PROCESS_GROUP.get(case.binding, ())


def train_in_threads(case, folder, resumes):
    """Run a job whose scheduler, server and workers are threads, with the settings that a launcher would give it."""
    path = str(folder / "checkpoint")
    is_named = resumes and case.way in ("periodic", "resume")  # the resumed script has other initial weights
    start = find_starting_point(path * (case.way == "periodic"), path * is_named)
    every = SAVE // SYNC_EVERY + 1 if case.binding.endswith("local_steps") else SAVE  # due only once
    settings = {"checkpoint_dir": start.directory, "checkpoint_every": every, "resume": start.resume}
    job = Job()
    try:
        job.start(2, 1, "dist_sync", {"timeout": 30.0, "transport": "tcp", **settings}, average=False)
        job.parallel(lambda kv: Run(folder, resumes, kv.rank, kv).train())
    finally:
        job.close()


def train_in_process_group(python, folders, resumes, logs):
    """Run several cases, one after another, in one pair of processes."""
    run_ranks([*python, trainings.__file__, "resume" if resumes else "save", *folders], logs)


def record(release):
    with tempfile.TemporaryDirectory() as name:
        root, groups = Path(name, release), {}
        for case in cases(recorded=True):
            (folder := root / str(case)).mkdir(parents=True)
            if needs_process_group(case):
                groups.setdefault(case.binding, []).append(folder)
            else:
                train_in_threads(case, folder, resumes=False)
        for folders in groups.values():
            train_in_process_group([sys.executable], folders, False, Path(name))
        for unused in root.glob(f"*/checkpoint-{trainings.TOTAL}"):
            shutil.rmtree(unused)
        for pattern in ("training_args.bin", "rng_state*", "random_states*"):  # large, and not needed to resume
            for unused in root.rglob(pattern):
                unused.unlink()
        shutil.make_archive(str(RELEASES / release), "xztar", root)


if __name__ == "__main__":
    record(sys.argv[1])
