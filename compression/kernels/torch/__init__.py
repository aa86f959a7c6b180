"""Kernels made of plain PyTorch operations, for tensors on any device. Each call handles many chunks at once.

They follow `reference`. No matrix product or convolution is used, so TF32 and autocast settings have no effect.
`compression.batched.batch` is their interface, and says where their results may differ from the reference's.
"""
