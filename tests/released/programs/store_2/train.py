import numpy as np
import kvstore

kv = kvstore.create("local")
shape = (100_000, 64)
kv.init("items", kvstore.SeededTable(shape, "normal", scale=0.01, seed=1))  # servers generate the values
kv.set_optimizer("adagrad", keys=["items"], learning_rate=0.1)  # for this key only

batch = kv.row_sparse_pull("items", row_ids=[7, 3, 7])  # batch.indices is [3, 7]
kv.push("items", kvstore.RowSparse(batch.indices, np.ones_like(batch.values), shape))
