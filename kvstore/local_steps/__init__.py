"""Local steps (DiLoCo) for arrays of any library."""
