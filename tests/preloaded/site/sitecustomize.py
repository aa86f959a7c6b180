"""Hands gradkv's own processes and plain workers to a fork server. tests/conftest.py puts this on PYTHONPATH."""

import gc
import os
import sys

from tests.preloaded import GC_THRESHOLD, GRADKV_SERVER


def belongs_to_a_job(arguments):
    match arguments:
        case ["-m", module, *_] | ["-P", "-m", module, *_]:
            return module.startswith("kvstore.")
        case [first, *_] if first in ("-c", "-uc") or first.endswith(".py"):
            # `launch --local-steps` has a sitecustomize too, which would not run in a fork.
            return "DMLC_PS_ROOT_URI" in os.environ and "KVSTORE_LOCAL_STEPS" not in os.environ
    return False


if GRADKV_SERVER in os.environ:
    gc.set_threshold(GC_THRESHOLD)
    if belongs_to_a_job(sys.orig_argv[1:]):
        from tests.preloaded.client import hand_over

        hand_over(os.environ[GRADKV_SERVER], sys.orig_argv[1:])
