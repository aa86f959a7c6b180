"""Lets older Trainers resume in several CPU processes: they load to 'cpu:0', which `torch.load` does not know."""

from functools import cache

import torch


@cache
def allow_indexed_cpu():
    def restore(storage, location):
        return storage if location.startswith("cpu:") else None

    torch.serialization.register_package(11, lambda storage: None, restore)
