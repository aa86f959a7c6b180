"""Data-parallel training with JAX: average pytrees of gradients over all workers.

    import kvstore, optax
    from kvstore.bindings.jax import average, broadcast

    kv = kvstore.create("dist_sync")                        # gradkv launch -n 2 -- python train.py
    params = broadcast(kv, params)                          # all workers start from rank 0's values
    optimizer = optax.adam(1e-3)
    state = optimizer.init(params)
    gradient, update = jax.jit(jax.grad(loss)), jax.jit(optimizer.update)
    for batch in data:                                      # this worker's shard
        grads = average(kv, gradient(params, batch))
        updates, state = update(grads, state, params)
        params = optax.apply_updates(params, updates)

`average_gradients(kv)` does the same inside `optax.chain`. These functions communicate with other processes, so call
them outside `jax.jit`. To synchronize only every 100 steps, use `kvstore.LocalSteps`, which takes dictionaries of
arrays.

Every rank must make the same calls in the same order, with trees of the same structure, shapes and dtypes.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from kvstore.errors import ConfigError, NotSupportedError
from kvstore.store import KVStore

OLDEST = (0, 4, 30)
_ADVICE = "run pip install --upgrade jax optax to install compatible versions"
try:
    import jax
    import jax.numpy as jnp
except ImportError as error:
    raise ImportError(f"kvstore.bindings.jax needs JAX ({error}): {_ADVICE}", name="jax") from error
if jax.__version_info__ < OLDEST:
    wanted = ".".join(map(str, OLDEST))
    raise ImportError(f"kvstore.bindings.jax needs JAX {wanted} or later, not {jax.__version__}: {_ADVICE}", name="jax")

_KEYS: WeakKeyDictionary[KVStore, set[str]] = WeakKeyDictionary()
"""The keys that `average` has already created in each store."""


def broadcast(kv: KVStore, tree: Any, name: str = "") -> Any:
    """Return a tree of the same structure with rank 0's values, bit for bit. Each leaf stays on its device.

    Args:
        kv: a synchronous store, such as 'dist_sync'.
        tree: any pytree of arrays with dtypes that stores support, including bfloat16.
        name: distinguishes trees whose leaves have the same paths but different shapes.

    Raises:
        NotSupportedError: it is called inside `jax.jit`.
        ConfigError: the store is asynchronous, or this is a replacement worker.
        KVStoreError: as in `KVStore.broadcast`.
    """
    keys, leaves, form = _flatten(kv, tree, f"broadcast/{name}")
    return form.unflatten(kv.sync_initial_values(keys, leaves, in_place=False) if keys else [])


def average(kv: KVStore, tree: Any, name: str = "") -> Any:
    """Return the mean of all workers' trees. Half precision is summed in float32.

    Gradients are compressed as set by `kv.set_gradient_compression`. Arguments and errors are as in `broadcast`.
    """
    keys, leaves, form = _flatten(kv, tree, f"average/{name}")
    known = _KEYS.setdefault(kv, set())
    if new := {key: jnp.zeros_like(leaf) for key, leaf in zip(keys, leaves, strict=True) if key not in known}:
        kv.mark_averaged(*new)  # if workers are lost, servers scale these sums up to `num_workers`
        kv.sync_initial_values(list(new), list(new.values()), in_place=False)
        known.update(new)
    sums = kv.pushpull(keys, leaves) if keys else []
    divisor = 1 if kv.average else kv.num_workers
    return form.unflatten([total / divisor for total in sums])


def average_gradients(kv: KVStore, name: str = "") -> Any:
    """Return `average` as an `optax.GradientTransformation`::

        optimizer = optax.chain(average_gradients(kv), optax.adam(1e-3))

    Its `update` does not work within `jax.jit`. Raises ImportError if optax is not installed.
    """
    try:
        import optax
    except ImportError as error:
        raise ImportError(f"average_gradients needs optax ({error}): {_ADVICE}", name="optax") from error

    def update(updates: Any, state: Any, params: Any = None) -> tuple[Any, Any]:
        return average(kv, updates, name), state

    return optax.GradientTransformation(lambda params: optax.EmptyState(), update)


def _flatten(kv: KVStore, tree: Any, prefix: str) -> tuple[list[str], list[Any], Any]:
    """Return a key for each leaf, the leaves as arrays, and the tree's structure."""
    if kv.type.endswith("_async"):
        raise ConfigError(
            f"a {kv.type!r} store has no synchronous rounds across all workers: create a 'dist_sync' store"
        )
    if kv.replaces:
        raise ConfigError(
            f"rank {kv.rank} is a replacement worker, but the model is kept on the workers, which cannot send it: use "
            "kvstore.LocalSteps, or launch without --max-restarts"
        )
    paths, form = jax.tree_util.tree_flatten_with_path(tree)
    if any(isinstance(leaf, jax.core.Tracer) for _, leaf in paths):
        raise NotSupportedError(
            "jax.jit cannot compile communication with other processes: compile the gradient and the optimizer's "
            "update separately, and call average, broadcast or the optax.chain with average_gradients between them"
        )
    return [prefix + jax.tree_util.keystr(path) for path, _ in paths], [jnp.asarray(leaf) for _, leaf in paths], form
