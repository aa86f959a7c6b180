"""Lets several Trainers run in the threads of one process."""

import sys
from contextlib import nullcontext

import pytest


@pytest.fixture(autouse=True)
def _keep_the_environment(monkeypatch):
    """accelerate empties `os.environ` for a moment to find its defaults, which breaks another thread that reads it."""
    if environment := sys.modules.get("accelerate.utils.environment"):
        monkeypatch.setattr(environment, "clear_environment", nullcontext)
