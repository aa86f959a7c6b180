"""Default seeds for Hugging Face `datasets`. It imports neither PyTorch nor transformers, which import `datasets`."""
