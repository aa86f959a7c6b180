"""A program for `preloaded` that loads what the spot jobs need, and then runs programs as `preloaded` itself does.

Its argument is the path of its socket. Its programs inherit its kernels, whatever their `KVSTORE_KERNELS` says.
"""

import os
import socket
import sys

import numpy as np
from lightning import pytorch  # noqa: F401
from peft import PeftModel  # noqa: F401
from transformers import AutoModelForCausalLM, LlamaForCausalLM, Trainer  # noqa: F401
from trl import SFTTrainer  # noqa: F401

from kvstore.bindings import accelerate, huggingface, lightning  # noqa: F401
from kvstore.compression.kernels.cpu import outer
from kvstore.compression.policy import CompressionPolicy, warm_up
from kvstore.local_steps.spectral import flatten_spectrum
from tests import preloaded


def load_kernels():
    """This also fills the disk cache. A server that compiled during a round could count as lost on a busy machine."""
    warm_up(CompressionPolicy.parse({"type": "auto"}))
    flatten_spectrum(np.eye(8, dtype=np.float32))
    first, second, third = np.ones((3, 8), np.float32)
    outer.difference(first, second)
    outer.squared_distance(first, second)
    outer.rebase(first, second, third)
    outer.nesterov(first, second, third, np.float32(1), np.float32(1))


load_kernels()
# Transformers 5 compiles hundreds of patterns when a process first saves, loads or adapts a model.
if conversions := sys.modules.get("transformers.conversion_mapping"):
    conversions.get_checkpoint_conversion_mapping("llama")

listener = socket.create_server(sys.argv[1], family=socket.AF_UNIX)
os.write(1, b"listening\n")
names = preloaded.run(preloaded.serve(listener))
