"""`gradkv bench-codec`, `plan` and `simulate-gossip`: measurements and predictions for choosing settings."""
