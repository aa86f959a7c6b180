"""The coordinator of a gossip job, which tracks the workers and pairs them for each round's exchanges."""
