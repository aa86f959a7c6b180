"""Default seeds for Hugging Face `datasets`.

This package imports neither PyTorch nor transformers, because they import `datasets`.
"""
