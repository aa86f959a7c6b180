"""For the programs that `machines.py` starts: where this process is."""

import faulthandler
import os

from kvstore.compression.kernels import choose

faulthandler.enable()  # a crash in the runtime would otherwise leave only an exit code

IS_LAUNCHED = "DMLC_WORKER_ID" in os.environ
MACHINE = int(os.environ["DMLC_WORKER_ID" if IS_LAUNCHED else "GROUP_RANK"])
LOCAL_RANK = int(os.environ["LOCAL_RANK"])


def use_only_nccl_variables():
    """Users of GPUs do not configure gloo, and checkpoints are then gathered by NCCL. All stays on loopback."""
    os.environ.pop("GLOO_SOCKET_IFNAME", None)
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"


def encode_on_the_device():
    """That is the default, but the tests' launchers choose NumPy's kernels. The host keeps those: they load faster."""
    choose.host_backend()
    choose._chosen = lambda: "auto"  # the servers that this process starts inherit the variable
