"""The hot loops of the codecs, in three implementations ("twins") with equal results: `reference`, `cpu`, `cuda`."""
