"""Hands gradkv's own processes and plain workers to a fork server. tests/conftest.py puts this on PYTHONPATH."""

import gc
import os
import sys

from tests.preloaded import GC_THRESHOLD, GRADKV_SERVER, TRAINER_SERVER


def belongs_to_a_job(arguments):
    match arguments:
        case ["-m", module, *_] | ["-P", "-m", module, *_]:
            return module.startswith("kvstore.")
        case [first, *_] if first in ("-c", "-uc") or first.endswith(".py"):
            return "DMLC_PS_ROOT_URI" in os.environ and "KVSTORE_LOCAL_STEPS" not in os.environ
    return False


def is_training_script(arguments):
    """A wrapper such as `trl` is not forked: its children have to stay in the worker's process group."""
    return "KVSTORE_LOCAL_STEPS" in os.environ and arguments and arguments[0].endswith((".py", "-c"))


for variable, is_client in ((TRAINER_SERVER, is_training_script), (GRADKV_SERVER, belongs_to_a_job)):
    if variable in os.environ:
        gc.set_threshold(GC_THRESHOLD)
        if is_client(sys.orig_argv[1:]):
            from tests.preloaded.client import hand_over

            hand_over(os.environ[variable], sys.orig_argv[1:])
