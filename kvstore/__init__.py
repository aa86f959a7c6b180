"""Distributed training over low-bandwidth networks: a parameter server with pluggable gradient compression.

For PyTorch, start with `codec_hook`, `DistributedOptimizer` or `LocalSteps` in `kvstore.bindings.torch`. This package
is the low-level API, a key-value store:

    import kvstore
    kv = kvstore.create('dist_sync')
    kv.set_gradient_compression({'type': '2bit'})
    kv.init('w', w)
    kv.pushpull('w', grad, out=grad)

`create` returns a store, `KVStore` documents its methods, and `kvstore.errors` lists the exceptions. To run a job on
this machine: `gradkv launch -n 2 -s 1 -- python train.py`.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from kvstore.config import Config
from kvstore.errors import (
    AddressError,
    ArrayError,
    CheckpointError,
    ClosedError,
    ConfigError,
    JoinError,
    KeyExistsError,
    KeyNotInitializedError,
    KVStoreError,
    MismatchError,
    NonFiniteError,
    NotSupportedError,
    OperationTimeoutError,
    ParameterError,
    PayloadError,
    PeerLeftError,
    PeerLostError,
    ProtocolError,
    ServerError,
    UnknownNameError,
)

if TYPE_CHECKING:
    from kvstore.compression.codec import CompressionType
    from kvstore.factory import ALIASES as ALIASES
    from kvstore.factory import STORES, create
    from kvstore.factory import joined as joined
    from kvstore.local_steps.diloco import LocalSteps
    from kvstore.qsvrg import QSVRG
    from kvstore.runtime.handle import Handle
    from kvstore.store import KVStore
    from kvstore.values.rows import RowSparse
    from kvstore.values.seeded import SeededTable

__version__ = "0.11.0"
__all__ = [
    "QSVRG",
    "STORES",
    "AddressError",
    "ArrayError",
    "CheckpointError",
    "ClosedError",
    "CompressionType",
    "Config",
    "ConfigError",
    "Handle",
    "JoinError",
    "KVStore",
    "KVStoreError",
    "KeyExistsError",
    "KeyNotInitializedError",
    "LocalSteps",
    "MismatchError",
    "NonFiniteError",
    "NotSupportedError",
    "OperationTimeoutError",
    "ParameterError",
    "PayloadError",
    "PeerLeftError",
    "PeerLostError",
    "ProtocolError",
    "RowSparse",
    "SeededTable",
    "ServerError",
    "UnknownNameError",
    "__version__",
    "create",
]
_LAZY_NAMES = {
    **dict.fromkeys(("ALIASES", "STORES", "create", "joined"), "factory"),
    "CompressionType": "compression.codec",
    "Handle": "runtime.handle",
    "KVStore": "store",
    "LocalSteps": "local_steps.diloco",
    "QSVRG": "qsvrg",
    "RowSparse": "values.rows",
    "SeededTable": "values.seeded",
}
"""The names that `__getattr__` imports on first use, each with its module within `kvstore`."""


def __dir__() -> list[str]:
    """Return the public names. Modules such as `kvstore.optimizer.spec` must be imported by name."""
    return __all__


def __getattr__(name: str) -> Any:
    """Return a public name, importing it on first use. Raise AttributeError for other names.

    Stores and NumPy are imported lazily because schedulers, launchers and relays start faster without them.
    """
    if name in _LAZY_NAMES:
        globals()[name] = getattr(importlib.import_module(f"kvstore.{_LAZY_NAMES[name]}"), name)
        return globals()[name]
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
