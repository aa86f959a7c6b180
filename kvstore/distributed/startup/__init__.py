"""How keys get their first values: `init` and `broadcast`."""
