"""`gradkv status` and `gradkv check`, which inspect a running job."""
