"""A worker's end of a job with servers: `dist_sync`, `dist_async` and their kin."""
