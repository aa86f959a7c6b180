import numpy as np
import kvstore

kv = kvstore.create("dist_sync")
kv.init("items", kvstore.SeededTable((1000, 2), "zeros"))
kv.set_optimizer("sgd", keys=["items"], learning_rate=0.5)

gradient = kvstore.RowSparse([7, 900 + kv.rank], np.ones((2, 2), np.float32), shape=(1000, 2))
kv.push("items", gradient)  # the servers sum over workers and update rows 7, 900 and 901
rows = kv.row_sparse_pull("items", row_ids=[900, 7, 8])
print(rows.indices.tolist(), rows.values[:, 0].tolist())  # [7, 8, 900] [-1.0, 0.0, -0.5]
