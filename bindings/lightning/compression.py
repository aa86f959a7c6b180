"""`CompressionCallback`: the compressed all-reduce of `codec_hook` under Lightning's DDP strategy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from kvstore.bindings.frameworks.compressor import Compressor
from kvstore.bindings.lightning.base import CommunicationCallback
from kvstore.compression.policy import AUTO


class CompressionCallback(CommunicationCallback[Compressor]):
    """Compresses the gradients that DDP all-reduces in every step, on any device. It needs no servers.

    Args:
        compression_params: the codec, as for `kvstore.bindings.torch.codec_hook`. The default sends two bits per
            element; `{'type': 'auto', 'bits': 4}` sends four.
        exempt: shell patterns such as 'head.*'. Parameters of the LightningModule whose names match are sent
            uncompressed.

    Raises:
        ParameterError, UnknownNameError: as `codec_hook`.
        NotSupportedError: (from `fit`) the strategy is not DDP.
        ConfigError: (from `fit`) DDP has another communication hook.
    """

    def __init__(self, compression_params: Mapping[str, Any] | str = AUTO, *, exempt: Sequence[str] | str = ()) -> None:
        super().__init__(Compressor(compression_params, exempt))

    @property
    def state_key(self) -> str:
        return "gradkv.CompressionCallback"
