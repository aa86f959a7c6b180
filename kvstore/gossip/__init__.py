"""The worker's side of a job without servers: the `dist_gossip` store (SAPS-PSGD)."""
