"""The settings of a gossip job (SAPS-PSGD), from keyword arguments of `create` or `KVSTORE_GOSSIP_<NAME>` variables."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Annotated, Literal

import msgspec

from kvstore.config import ENVIRONMENT, GOSSIP_PREFIX
from kvstore.units import ELEMENTS, MEGABYTES_PER_SECOND
from kvstore.validation import convert_parameters


class GossipSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of a gossip job. They must be the same on all workers.

    The limits in the annotations are checked when settings are read or decoded, and not by the constructor.

    Attributes:
        c: the compression ratio: on average, one element in c is exchanged per round.
        b_thres: the bandwidth in MB/s that a link must exceed to be preferred when workers are paired.
        t_thres: the number of rounds after which an exchange between two workers no longer counts as recent.
        rounds: the number of rounds in the job; 0 means unlimited.
        local_steps: the number of `pushpull` calls per round.
        variant: how to reconnect workers that have not been paired recently; see `server/gossip/matching.py`.
        final: what `final_model` returns: the mean of all models, any worker's, or the one with the lowest loss.
        dense_below: arrays with fewer elements are exchanged in full.
        value_dtype: the dtype in which values are sent. They are averaged in float32.
    """

    c: Annotated[int, msgspec.Meta(ge=1, le=100_000)] = 100
    b_thres: Annotated[float, msgspec.Meta(ge=0, le=1e9), MEGABYTES_PER_SECOND.meta] | Literal["auto"] = "auto"
    t_thres: Annotated[int, msgspec.Meta(ge=3, le=2**31)] = 20
    rounds: Annotated[int, msgspec.Meta(ge=0, le=2**62)] = 0
    local_steps: Annotated[int, msgspec.Meta(ge=1, le=2**31)] = 1
    variant: Literal["bridge", "paper"] = "bridge"
    final: Literal["average", "any", "best"] = "average"
    dense_below: Annotated[int, msgspec.Meta(ge=0), ELEMENTS.meta] = 256
    value_dtype: Literal["float32", "float16", "bfloat16"] = "float32"
    seed: Annotated[int, msgspec.Meta(ge=0, le=2**62)] = 0


VARIABLES = {name: GOSSIP_PREFIX + name.upper() for name in GossipSettings.__struct_fields__}


def read_gossip_settings(environment: Mapping[str, str] | None = None, **settings: object) -> GossipSettings:
    """Return the `GossipSettings` from the `KVSTORE_GOSSIP_*` variables, overridden by `settings`.

    A setting of None, or an empty variable, counts as not given. `environment` defaults to `os.environ`.

    Raises:
        ParameterError: A name is unknown, or a value is malformed or out of range.
    """
    environment = os.environ if environment is None else environment
    values: dict[str, object] = {
        variable.removeprefix(GOSSIP_PREFIX).lower(): value
        for variable, value in environment.items()
        if variable.startswith(GOSSIP_PREFIX) and value.strip()
    }
    values.update((name, value) for name, value in settings.items() if value is not None)
    return convert_parameters(GossipSettings, values, "a gossip store", {**ENVIRONMENT, **VARIABLES})
