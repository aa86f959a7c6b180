"""The kernels in plain NumPy: the oracle of the tests, and the fallback without numba."""
