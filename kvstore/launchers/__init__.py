"""Adapters from torchrun, Slurm and Ray to the supervisor (`kvstore.server.launch.supervisor`), and their helpers."""
