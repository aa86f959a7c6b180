"""The numba kernels, with the same names and bit-identical results as `reference`. They are imported on first use.

Most public functions validate their arrays with `pointers.read` and `pointers.write`, and then call a compiled function
of the same name with a leading underscore.
"""
