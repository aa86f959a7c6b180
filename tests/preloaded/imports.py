"""What each fork server loads. It calls its function before each fork, with the first argument as a path.

`python -m tests.preloaded.imports` compiles the kernels that the servers load.
"""

import inspect
import re
import sys
from contextlib import suppress
from functools import cache
from importlib import import_module
from importlib.util import find_spec

GRADKV = (
    "encodings.idna",  # by getaddrinfo
    "kvstore.distributed.store",
    "kvstore.factory",
    "kvstore.launchers.startup",
    "kvstore.local_steps.diloco",
    "kvstore.network.tunnel.relay",
    "kvstore.server.cli",
    "kvstore.server.launch.external",
    "kvstore.server.launch.remote.join",
    "kvstore.server.launch.launch",
    "kvstore.server.observe.web",
    "kvstore.server.scheduler.run",
    "kvstore.server.shard.node",
    "numpy.random",
    "pkgutil",  # by runpy
)
PYTORCH = (
    "pytest",
    "sklearn.datasets",
    "torch._dynamo",  # by the first step of an optimizer
    "torch.distributed.algorithms.ddp_comm_hooks",
    "torch.distributed.checkpoint.state_dict",
    "torch.distributed.fsdp",
    "torch.distributed.optim",
    "torch.distributed.run",
    "torch.utils.serialization",  # by torch.save
    "kvstore.bindings.torch",
)
HUGGING_FACE = (
    "peft",
    "transformers.models.auto.tokenization_auto",
    "transformers.models.llama.modeling_llama",
    "transformers.trainer",
    "kvstore.bindings.accelerate",
    "kvstore.bindings.huggingface",
)
CODECS = ("auto", "2bit", "eden", "fp16", "int8", "qsgd", "topk")


def gradkv(program):
    _load_gradkv()


def pytorch(program):
    """Frameworks are imported when the first program comes whose import lines name them."""
    _load_pytorch()
    text = program.read_text() if program.suffix == ".py" and program.is_file() else ""
    lines = " ".join(re.findall(r"^\s*(?:from|import) .*", text, re.MULTILINE))
    with suppress(ImportError):  # the program then says what it lacks
        if re.search("transformers|huggingface|accelerate|peft", lines):
            _load_hugging_face()
        if "lightning" in lines:
            _import("lightning")  # without our binding, which a program may need for `pytorch_lightning`


def frameworks(program):
    """For a run of the whole suite, in which all of them are needed sooner or later."""
    _load_pytorch()
    with suppress(ImportError):
        _load_hugging_face()
        _import("lightning")


def trainers(program):
    """What Hugging Face's libraries import, without those themselves."""
    _load_pytorch()
    _load_bitsandbytes()
    with suppress(ImportError):
        _import("aiohttp", "pandas", "pyarrow.dataset", "sklearn.metrics")


def trl(program):
    """With all other frameworks. TRL patches them, so it has a server of its own."""
    frameworks(program)
    _import("kvstore.bindings.lightning", "trl.trainer.sft_trainer")


def load_kernels():
    import numpy as np

    from kvstore.compression.kernels.cpu import outer
    from kvstore.compression.policy import CompressionPolicy, warm_up
    from kvstore.local_steps.outer.optional_spectral_merge import flatten_spectrum

    for codec in CODECS:
        warm_up(CompressionPolicy.parse({"type": codec}))
    flatten_spectrum(np.eye(8, dtype=np.float32))
    first, second, third = np.ones((3, 8), np.float32)
    outer.difference(first, second)
    outer.squared_distance(first, second)
    outer.rebase(first, second, third)
    outer.nesterov(first, second, third, np.float32(1), np.float32(1))


@cache
def _import(*names):
    for name in names:
        import_module(name)
    # torchrun inspects its stack again and again. Each frame of an unknown file costs a search of all modules.
    inspect.stack(0)
    inspect.modulesbyfile["<frozen runpy>"] = "runpy"


class _NotCompiled(BaseException):
    """Compiling would keep the clients waiting too long."""


def _refuse_to_compile():
    raise _NotCompiled


@cache
def _load_gradkv():
    _import(*GRADKV)
    from kvstore.compression import registry
    from kvstore.compression.kernels import choose, compiling
    from kvstore.config import Config
    from kvstore.network.wire import _Envelope
    from kvstore.validation import fields_of

    # Both resolve annotations, and keep the result.
    fields_of(Config)
    import_module("msgspec").msgpack.Decoder(_Envelope)

    with suppress(_NotCompiled), compiling.at_first_compilation(_refuse_to_compile):
        load_kernels()
    # Each program has its own KVSTORE_KERNELS and PYTHONPATH.
    choose.host_backend.cache_clear()
    registry._entry_points.cache_clear()


@cache
def _load_pytorch():
    _import(*PYTORCH)
    _load_gradkv()
    if (torch := sys.modules["torch"]).__version__ < "2.8":
        _let_fsdp2_run_on_cpus(torch)


@cache
def _load_hugging_face():
    _import(*HUGGING_FACE)
    _load_bitsandbytes()
    # Transformers 5 compiles hundreds of patterns when a process first saves, loads or adapts a model.
    if conversions := sys.modules.get("transformers.conversion_mapping"):
        conversions.get_checkpoint_conversion_mapping("llama")


def _load_bitsandbytes():
    """PEFT imports it for its first adapter, which takes seconds since it imports PyTorch's compiler."""
    if not find_spec("bitsandbytes"):
        return

    # On CPUs with AVX-512 it would fetch a kernel from the Hub. That imports huggingface_hub, which reads its variables
    # only once, so a fork would ignore its own HF_ENDPOINT.
    is_hidden = sys.modules.setdefault("kernels", None) is None
    try:
        # With PyTorch's CUDA build it would initialize CUDA, which no fork could then use.
        _import("torch._inductor.compile_fx" if sys.modules["torch"].version.cuda else "bitsandbytes")
    finally:
        if is_hidden:
            del sys.modules["kernels"]


def _let_fsdp2_run_on_cpus(torch):
    """Add what PyTorch 2.7 has only for GPUs: events, and `ReduceOp.AVG`, which gloo refuses or takes for a sum."""
    dist = torch.distributed
    torch.cpu.Stream.record_event = lambda stream: torch.cpu.Event()
    torch.accelerator.current_stream = torch.cpu.current_stream

    def averaging(collective):
        def call(*args, **options):
            if "op" not in options or options["op"] != dist.ReduceOp.AVG:
                return collective(*args, **options)
            collective(*args, **options | {"op": dist.ReduceOp.SUM})
            (args[0] if args else options["output"]).div_(dist.get_world_size(options.get("group")))
            return None

        return call

    dist.all_reduce, dist.reduce_scatter_tensor = averaging(dist.all_reduce), averaging(dist.reduce_scatter_tensor)


if __name__ == "__main__":
    load_kernels()
