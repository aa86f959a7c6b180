"""Runs the machines of a Lightning job as threads."""

from concurrent.futures import ThreadPoolExecutor, as_completed
from threading import Lock
from unittest.mock import patch


def in_threads(machine, stores):
    """Return each machine's result, or raise the earliest error: the other machines then only time out."""
    from lightning.pytorch.loops import fit_loop

    lock, request = Lock(), fit_loop._request_dataloader

    def one_at_a_time(source):
        with lock:  # Lightning patches the DataLoader class meanwhile, and two threads would undo that twice
            return request(source)

    with (
        patch("lightning.pytorch.loops.fit_loop._request_dataloader", one_at_a_time),
        patch("lightning.pytorch.loops.evaluation_loop._request_dataloader", one_at_a_time),
        ThreadPoolExecutor(len(stores)) as pool,
    ):
        futures = [pool.submit(machine, store) for store in stores]
        for future in as_completed(futures):
            future.result()
    return [future.result() for future in futures]
