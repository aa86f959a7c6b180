"""Data-parallel training with JAX: average pytrees of gradients over all workers.

Call `broadcast` once on the parameters, and `average` on the gradients of each step. `average_gradients` does the
averaging inside `optax.chain`. These functions communicate with other processes, so call them outside `jax.jit`. To
synchronize only every 100 steps, use `kvstore.LocalSteps`, which takes dictionaries of arrays.

Every rank must make the same calls in the same order, with trees of the same structure, shapes and dtypes.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakKeyDictionary

from kvstore.distributed.store import DistStore
from kvstore.errors import ConfigError, NotSupportedError
from kvstore.store import KVStore

MIN_JAX_VERSION = (0, 4, 30)
"""The oldest supported version of JAX."""
_ADVICE = "run pip install --upgrade jax optax to install compatible versions"
try:
    import jax
    import jax.numpy as jnp
except ImportError as error:
    raise ImportError(f"kvstore.bindings.jax needs JAX ({error}): {_ADVICE}", name="jax") from error
if jax.__version_info__ < MIN_JAX_VERSION:
    wanted = ".".join(map(str, MIN_JAX_VERSION))
    raise ImportError(f"kvstore.bindings.jax needs JAX {wanted} or later, not {jax.__version__}: {_ADVICE}", name="jax")

_KEYS: WeakKeyDictionary[KVStore, set[str]] = WeakKeyDictionary()
"""The keys that `average` has already created in each store."""


def broadcast(kv: KVStore, tree: Any, name: str = "") -> Any:
    """Give every worker rank 0's values of a pytree, bit for bit. Every rank must call it.

    Args:
        kv: A synchronous store, such as "dist_sync".
        tree: Any pytree of arrays with dtypes that stores support, including bfloat16.
        name: A prefix for the keys. It distinguishes trees whose leaves have the same paths but different shapes.
            Default: "".

    Returns:
        A new tree of the same structure with rank 0's values. Each leaf stays on its device.

    Raises:
        NotSupportedError: It is called inside `jax.jit`.
        ConfigError: The store is asynchronous, or this is a replacement worker.
        KVStoreError: `KVStore.broadcast` fails, for example because a worker was lost.
    """
    keys, leaves, structure = _flatten(kv, tree, f"broadcast/{name}")
    return structure.unflatten(kv.sync_initial_values(keys, leaves, in_place=False) if keys else [])


def average(kv: KVStore, tree: Any, name: str = "") -> Any:
    """Average a pytree over all workers. Every rank must call it.

    It blocks until all workers have pushed. A leaf's key is created in the store when it is first averaged.

    The leaves are compressed as set by `kv.set_gradient_compression`. Half precision is summed in float32.

    Args:
        kv: A synchronous store, such as "dist_sync".
        tree: Any pytree of arrays, usually this worker's gradients.
        name: A prefix for the keys. It distinguishes trees whose leaves have the same paths but different shapes.
            Default: "".

    Returns:
        A new tree of the same structure with the mean of all workers' leaves.

    Raises:
        NotSupportedError: It is called inside `jax.jit`.
        ConfigError: The store is asynchronous, or this is a replacement worker.
        KVStoreError: `KVStore.pushpull` fails, for example because a worker was lost.

    Example:
        # gradkv launch -n 2 -- python example.py
        import jax
        import kvstore
        from kvstore.bindings.jax import average, broadcast

        kv = kvstore.create("dist_sync")
        params = broadcast(kv, {"w": jax.numpy.zeros(4)})
        inputs = jax.random.normal(jax.random.key(kv.rank), (32, 4))  # this worker's data
        gradient = jax.jit(jax.grad(lambda params: ((inputs @ params["w"] - inputs.sum(1)) ** 2).mean()))

        for step in range(10):
            grads = average(kv, gradient(params))
            params = jax.tree.map(lambda value, grad: value - 0.1 * grad, params, grads)
    """
    keys, leaves, structure = _flatten(kv, tree, f"average/{name}")

    # Create the keys of leaves that this store has not averaged before.
    known_keys = _KEYS.setdefault(kv, set())
    if new_values := {
        key: jnp.zeros_like(leaf) for key, leaf in zip(keys, leaves, strict=True) if key not in known_keys
    }:
        kv.mark_averaged(*new_values)  # If workers are lost, the servers scale these sums up to `num_workers`.
        kv.mark_float16_means(*new_values)
        kv.sync_initial_values(list(new_values), list(new_values.values()), in_place=False)
        known_keys.update(new_values)
        if isinstance(kv, DistStore):
            kv.refuse_identical_pushes()

    # Unless the store averages, the servers only sum the pushes. Float16 comes back as the mean.
    sums = kv.pushpull(keys, leaves) if keys else []
    divisor = 1 if kv.average else kv.num_slots
    return structure.unflatten([total if total.dtype == jnp.float16 else total / divisor for total in sums])


def average_gradients(kv: KVStore, name: str = "") -> Any:
    """Return an optax transformation that averages the gradients over all workers, by calling `average`.

    Its `update` does not work within `jax.jit`.

    Args:
        kv: A synchronous store, such as "dist_sync".
        name: A prefix for the keys. It distinguishes trees whose leaves have the same paths but different shapes.
            Default: "".

    Returns:
        An `optax.GradientTransformation` without state, to put first in an `optax.chain`.

    Raises:
        ImportError: optax is not installed.

    Example:
        # gradkv launch -n 2 -- python example.py
        import jax
        import kvstore
        import optax
        from kvstore.bindings.jax import average_gradients, broadcast

        kv = kvstore.create("dist_sync")
        params = broadcast(kv, {"w": jax.numpy.zeros(4)})
        optimizer = optax.chain(average_gradients(kv), optax.adam(0.1))
        state = optimizer.init(params)

        for step in range(10):
            grads = jax.grad(lambda params: ((params["w"] - kv.rank) ** 2).sum())(params)
            updates, state = optimizer.update(grads, state, params)
            params = optax.apply_updates(params, updates)
    """
    try:
        import optax
    except ImportError as error:
        raise ImportError(f"average_gradients needs optax ({error}): {_ADVICE}", name="optax") from error

    def update(updates: Any, state: Any, params: Any = None) -> tuple[Any, Any]:
        """Return the mean of `updates` over all workers, and the unchanged `state`. `params` is ignored."""
        return average(kv, updates, name), state

    return optax.GradientTransformation(lambda params: optax.EmptyState(), update)


def _flatten(kv: KVStore, tree: Any, prefix: str) -> tuple[list[str], list[Any], Any]:
    """Return a key for each leaf, the leaves as arrays, and the tree's structure.

    A key is `prefix` followed by the leaf's path. Raises ConfigError for an asynchronous store or a replacement worker,
    and NotSupportedError inside `jax.jit`.
    """
    if kv.type.endswith("_async"):
        raise ConfigError(
            f"a {kv.type!r} store has no synchronous rounds across all workers: create a 'dist_sync' store"
        )
    if kv.replaces:
        raise ConfigError(
            f"rank {kv.rank} is a replacement worker, but the model is kept on the workers, which cannot send it: use "
            "kvstore.LocalSteps, or launch without --max-restarts"
        )

    leaves_with_paths, structure = jax.tree_util.tree_flatten_with_path(tree)
    if any(isinstance(leaf, jax.core.Tracer) for _, leaf in leaves_with_paths):
        raise NotSupportedError(
            "jax.jit cannot compile communication with other processes: compile the gradient and the optimizer's "
            "update separately, and call average, broadcast or the optax.chain with average_gradients between them"
        )

    keys = [prefix + jax.tree_util.keystr(path) for path, _ in leaves_with_paths]
    return keys, [jnp.asarray(leaf) for _, leaf in leaves_with_paths], structure
