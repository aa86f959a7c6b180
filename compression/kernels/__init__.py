"""The hot loops of the codecs, in the backends `reference` (NumPy), `cpu` (numba), `cuda` (CuPy) and `torch`.

The first three have the same functions and give equal results; `choose` selects one. `torch` is called through
`compression.batched`.
"""
