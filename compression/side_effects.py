"""Detects third-party decoders that use a global random generator, and so must not run in a worker.

Research codecs often seed NumPy's or PyTorch's global generator to recompute a mask. On a server that does no harm. In
a worker it would change the script's random numbers, and give all ranks the same ones. Such a codec should set
`Codec.decodes_on_workers` to False. But the default is True, and an author who overlooks it would see no error, only
worse training. So servers test each third-party decoder before they forward its payloads.
"""

from __future__ import annotations

import logging
import random
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from kvstore.compression.codec import Codec, Context, Params, Payload
from kvstore.compression.plugins import is_built_in, wrap_decoder

log = logging.getLogger("kvstore")

_verdicts: dict[Params, bool] = {}
"""Whether each third-party codec that has been tested may decode on workers."""


class _Generator(NamedTuple):
    """The functions that save, restore and draw from one global random generator."""

    get_state: Callable[[], Any]
    set_state: Callable[[Any], object]
    draw: Callable[[], float]


def _global_generators() -> list[_Generator]:
    """Return the global generators of `random` and NumPy, and PyTorch's CPU generator if it is imported."""
    generators = [
        _Generator(random.getstate, random.setstate, random.random),
        _Generator(np.random.get_state, np.random.set_state, np.random.random),
    ]
    if (torch := sys.modules.get("torch")) is not None:
        generators.append(_Generator(torch.get_rng_state, torch.set_rng_state, lambda: float(torch.rand(()))))
    return generators


def _draws_around(action: Callable[[], object]) -> list[float]:
    """Call `action`, and return the next number of each global generator. All generators are then restored.

    One number is drawn from each before `action`. Otherwise a decoder that ran just before could seed a generator to
    its current state, and go unnoticed.
    """
    generators = _global_generators()
    states = [generator.get_state() for generator in generators]
    try:
        for generator in generators:
            generator.draw()
        action()
        return [generator.draw() for generator in generators]
    finally:
        for generator, state in zip(generators, states, strict=True):
            generator.set_state(state)


def may_decode_on_workers(codec: Codec, payload: Payload, context: Context) -> bool:
    """Return whether a server may forward this codec's payloads for workers to decode.

    The codec must declare `decodes_on_workers`. A third-party codec is also tested by decoding the first `payload`: it
    must not raise or use a global random generator. The result is cached for its parameters.
    """
    if is_built_in(codec.params) or not codec.decodes_on_workers:
        return codec.decodes_on_workers

    if codec.params not in _verdicts:
        problem = _try_decoder(codec, payload, context)
        _verdicts[codec.params] = not problem
        if problem:
            log.info("payloads of the codec %r stay on the servers, since its decoder %s", codec.params.type, problem)
    return _verdicts[codec.params]


def _try_decoder(codec: Codec, payload: Payload, context: Context) -> str:
    """Decode a payload as a worker would, and return why workers must not do so, or '' if they may.

    The reason completes "its decoder ...": it raised, or it changed a global random generator.
    """

    def decode() -> None:
        """Decode the payload into a scratch array, with a new codec instance so that the server's own is unchanged."""
        decoder = wrap_decoder(type(codec)(codec.params))
        out = np.empty(context.n, np.float64 if context.dtype == np.float64 else np.float32)
        decoder.write_all([decoder.open(payload, context)], out)

    try:
        # If decoding has used or seeded a generator, its next number differs from the one after doing nothing.
        is_pure = _draws_around(decode) == _draws_around(lambda: None)
    except Exception as error:  # This is third-party code, and the round must continue.
        return f"has raised {error!r} in a new instance"
    return "" if is_pure else "uses a global random generator. Give it one of its own for shorter pulls"
