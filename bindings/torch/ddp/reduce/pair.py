"""Exchanges messages between two ranks over gloo, in both directions of their link at once."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from kvstore.bindings.torch.ddp.reduce.channel import CollectiveChannel, translating_errors
from torch import Tensor

_MIN_PAIR_SEGMENT_ELEMENTS = 2**21
"""The minimum size of a segment between two ranks, in elements.

Segments are large, because each one wakes threads and interrupts backward. More ranks need smaller segments, to keep a
slow link busy through both stages of their all-reduce.
"""
_TAG = 0
"""The only gloo tag in use. Gloo matches a tag's messages in order, and both ranks exchange in the same order."""


class PairChannel(CollectiveChannel):
    """A `CollectiveChannel` of two ranks that posts its receive before its send, in place of gloo's all-to-all.

    Gloo sends a message only once its receiver has announced that it is ready. If a rank sends first, its announcement
    waits behind its own message, and the two directions of the link take turns. A collective also passes through a
    worker thread, which direct sends and receives do not.

    Nothing else may use the backend's `send` and `recv`.
    """

    def segment_elements(self) -> float:
        """Return the segment size of a `CollectiveChannel`, but at least `_MIN_PAIR_SEGMENT_ELEMENTS`."""
        return max(super().segment_elements(), _MIN_PAIR_SEGMENT_ELEMENTS)

    def _start(self, messages: Sequence[Tensor], sizes: Sequence[int]) -> Callable[[], list[Tensor]]:
        """Post the receive and then the send, and add the sent message's size to `bytes_sent`.

        Return a function that waits for both, and returns both ranks' messages.
        """
        peer = 1 - self.rank
        own = messages[self.rank]
        sent = messages[peer].cpu().contiguous()
        received = torch.empty(sizes[peer], dtype=torch.uint8, device="cpu")
        self.bytes_sent += sent.numel()

        with translating_errors(self.name):
            receiving = self.backend.recv([received], peer, _TAG)
            sending = self.backend.send([sent], peer, _TAG)

        def wait() -> list[Tensor]:
            """Wait for the receive and the send, and return both ranks' messages in rank order."""
            with translating_errors(self.name):
                receiving.wait()
                sending.wait()
            return [own if rank == self.rank else received.to(own.device) for rank in range(2)]

        return wait
