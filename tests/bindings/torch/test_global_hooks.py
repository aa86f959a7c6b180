"""The hooks that run in the step of every optimizer are registered once per process."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache

import pytest

import kvstore

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.sparse import embedding

pytestmark = pytest.mark.slow


def create_a_table():
    with kvstore.create("local") as store:
        embedding.ServerEmbedding(4, 2, "sgd", kvstore=store)


def test_two_threads_that_start_together_register_them_once(monkeypatch):
    both_register, registered = threading.Barrier(2), []

    def let_the_other_thread_in(hook):
        with suppress(threading.BrokenBarrierError):
            both_register.wait(0.5)

    monkeypatch.setattr(
        embedding, "_register_hooks", cache(embedding._register_hooks.__wrapped__)
    )  # as in a new process
    monkeypatch.setattr(embedding, "register_optimizer_step_pre_hook", let_the_other_thread_in)
    monkeypatch.setattr(embedding, "register_optimizer_step_post_hook", registered.append)
    with ThreadPoolExecutor(2) as threads:
        for call in [threads.submit(create_a_table), threads.submit(create_a_table)]:
            call.result()
    assert len(registered) == 1
