"""The kernels for CuPy arrays on CUDA devices, with the same names and bit-identical results as `reference`.

Each module launches the kernels of the `.cu` file of the same name. Only `sparse` has none, since it runs the reference
on CuPy arrays. `spans` and `transfers` have no reference: they add and move the many arrays of one call.
"""
