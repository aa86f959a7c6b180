"""`Trainer` and `Module`, for scripts in the style of MXNet. Their optimizer may run in the store."""
