"""Runs a program in a process that a server has forked."""

import atexit
import os
import random
import runpy
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

from tests.preloaded import SEED, TRAINER_SERVER


def run(arguments):
    """Run a program as `python` does. Returns its names, which have to live until the process ends.

    That is once the program's own exit handlers are done: to clear away PyTorch takes half a second of processor time.
    """
    code = None  # so far; a Ctrl-C ends the process as usual

    @atexit.register  # before all others, hence called last
    def end():
        if code is not None:
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(code)

    _reset_modules()
    try:
        names = _run(arguments)
        code = 0
    except SystemExit as ended:
        code = ended.code if isinstance(ended.code, int) else int(ended.code is not None)
        raise
    except Exception:
        code = 1
        raise
    return names


def _reset_modules():
    """Set what differs between processes that import for themselves."""
    seed, rank = int(os.environ.get(SEED, 0)), os.environ.get("DMLC_WORKER_ID") or os.environ.get("RANK")
    random.seed(f"{seed} {rank}")
    sys.modules["numpy"].random.seed(random.getrandbits(32))
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(seed)
    if lightning := sys.modules.get("lightning.fabric.utilities.rank_zero"):  # it reads the rank when it is imported
        lightning.rank_zero_only.rank = lightning._get_rank() or 0


def _run(arguments):
    match arguments:
        case ["-m", module, *rest] | ["-P", "-m", module, *rest]:
            _set_path("" if arguments[0] == "-P" else Path.cwd())
            sys.argv = [module, *rest]
            sys.modules.pop(module, None)  # runpy warns if the server has imported it
            return runpy.run_module(module, run_name="__main__", alter_sys=True)
        case ["-c" | "-uc", code, *rest] | ["-u", "-c", code, *rest]:
            _set_path(Path.cwd())
            sys.argv = ["-c", *rest]
            main = sys.modules["__main__"] = ModuleType("__main__")
            exec(code, vars(main))
            return vars(main)
        case [script, *_]:
            _set_path(Path(script).parent.resolve())
            sys.argv = arguments
            return runpy.run_path(script, run_name="__main__")


def _set_path(first):
    folders = [str(first), *os.environ.get("PYTHONPATH", "").split(os.pathsep), *sys.path[1:]]
    sys.path[:] = dict.fromkeys(filter(None, folders))
    if "KVSTORE_LOCAL_STEPS" in os.environ and os.environ.pop(TRAINER_SERVER, None):
        _run_other_sitecustomize()


def _run_other_sitecustomize():
    """Run that of `launch --local-steps` in this process too. Ours would hide any that follows it on the path."""
    sys.path.remove(str(Path(__file__).with_name("site")))
    del sys.modules["sitecustomize"]
    if find_spec("sitecustomize"):  # the scheduler and the servers have none, unless the distribution adds one
        import_module("sitecustomize")
