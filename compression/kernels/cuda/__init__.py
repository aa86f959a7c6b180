"""The kernels on CUDA devices: same names and same bits as `reference`.

Each file launches what stands in the text (`.cu`) of the same name. Only `sparse` has none, since it runs the reference
on CuPy arrays. `spans` and `transfers` have no reference: they add and move the many arrays of one call.
"""
