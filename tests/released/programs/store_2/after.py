print(batch.indices.tolist(), f"{batch.values.sum():.4f}")
print(f"{(kv.row_sparse_pull('items', row_ids=[3, 7]).values - batch.values).mean():.4f}")
