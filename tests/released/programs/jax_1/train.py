# gradkv launch -n 2 -- python train.py
import jax
import jax.numpy as jnp
import kvstore
import optax
from kvstore.bindings.jax import average, broadcast


def mean_square(params, inputs):
    return jnp.mean((inputs @ params["w"] + params["b"] - inputs.sum(1)) ** 2)


kv = kvstore.create("dist_sync")
kv.set_gradient_compression({"type": "auto"})
params = broadcast(kv, {"w": jnp.zeros(10), "b": jnp.zeros(())})  # start from rank 0's values
optimizer = optax.sgd(0.1)
state = optimizer.init(params)
gradient = jax.jit(jax.value_and_grad(mean_square))

for step in range(100):
    inputs = jax.random.normal(jax.random.key(1000 * kv.rank + step), (32, 10))  # different data on each worker
    loss, grads = gradient(params, inputs)
    updates, state = optimizer.update(average(kv, grads), state)
    params = optax.apply_updates(params, updates)
print(f"loss {loss:.4f}")
