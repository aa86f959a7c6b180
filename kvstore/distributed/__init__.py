"""The worker's side of a job with servers: the store types `dist_sync`, `dist_async` and their variants."""
