"""Local steps (DiLoCo) for arrays of any library.

`diloco` has the public class and the schedule of rounds, `fragment` the life cycle of one round, and `outer` the
servers' part. Servers import only `outer` and `spectral`.
"""
