"""Chooses each key's compression parameters: one default for all keys, with exceptions by name pattern."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import cache, partial
from types import MappingProxyType
from typing import Any

import numpy as np
from msgspec import structs

from kvstore.compression.buckets import check_pulls, is_encoded_whole
from kvstore.compression.codec import Codec, Context, Params, chunk_length, parameter_error
from kvstore.compression.codecs.balanced import BalancedParams, DecorrelatedParams
from kvstore.compression.codecs.none import NoneParams
from kvstore.compression.codecs.twobit import TwoBitParams, threshold_for
from kvstore.compression.concatenated import BucketEncoder, sum_payloads
from kvstore.compression.encoder import KeyEncoder
from kvstore.compression.kernels.compiling import at_first_compilation
from kvstore.compression.kernels.threads import thread_count
from kvstore.compression.optimizers import check_optimizer
from kvstore.compression.plugins import check_decodes_on_workers
from kvstore.compression.registry import (
    Setting,
    codec_class,
    codec_fields,
    feedback_enabled,
    make_codec,
    params_to_strings,
    parse_params,
    type_name,
)
from kvstore.compression.sent_share import SentWatch
from kvstore.errors import ConfigError
from kvstore.shared_types import Key
from kvstore.terminal import inform

FLOATS = frozenset({"float16", "bfloat16", "float32", "float64"})
"""The dtypes that codecs accept. Keys of all other dtypes are sent uncompressed."""

RAW = NoneParams()
"""The parameters of a key that is sent uncompressed."""
AUTO: Mapping[str, object] = MappingProxyType({"type": "auto"})
"""The setting `auto`: about two bits per element in both directions, for any optimizer."""
_ANY_SIZE = 2**62
"""A number of elements above any `min_elements`, to look up a key's codec regardless of its size."""
_ELEMENTS = 16384
"""The size of the arrays that `warm_up` encodes, which is enough to reach every kernel."""


@dataclass(frozen=True, slots=True)
class CompressionPolicy:
    """A store's compression setting: default parameters, and overrides for keys that match a pattern.

    Two policies that mean the same compare equal.

    Attributes:
        default: The parameters of keys that match no pattern. None means uncompressed.
        per_key: Pairs of a case-sensitive shell pattern (`*.bias`, `embed.*`) and parameters. The first match wins. An
            integer key is matched as its decimal text.
        given: The settings as the user wrote them, without the defaults.
        watch: Warns if the settings do not suit the gradients.
    """

    default: Params | None = None
    per_key: tuple[tuple[str, Params], ...] = ()
    given: tuple[Setting, ...] = field(default=(), compare=False, repr=False)
    watch: SentWatch = field(default_factory=SentWatch, compare=False, repr=False)

    @classmethod
    def parse(cls, params: Setting | None, per_key: Mapping[str, Setting] | None = None) -> CompressionPolicy:
        """Build a policy from a user's default setting and per-pattern settings.

        Raises ParameterError if `per_key` is not a mapping with non-empty string patterns, and the errors of
        `registry.parse_params`.
        """
        default = None if params is None else parse_params(params)
        if per_key is not None and not isinstance(per_key, Mapping):
            raise parameter_error("per_key", per_key, "a mapping such as {'*.bias': {'type': 'none'}}")

        rules = []
        for pattern, setting in (per_key or {}).items():
            if not isinstance(pattern, str) or not pattern:
                raise parameter_error("per_key", pattern, "a pattern of key names such as '*.bias'")
            rules.append((pattern, parse_params(setting, top_level=False)))

        given = (codec_fields(setting) for setting in (params, *(per_key or {}).values()) if setting is not None)
        return cls(default, tuple(rules), tuple(given))

    def params_for(self, key: Key, n_elements: int, dtype: np.dtype[Any]) -> Params:
        """Return a key's parameters: those of the first matching pattern, or else the default.

        A small key keeps the setting's momentum correction.

        Keys below `min_elements` and keys that are not floating-point are left uncompressed. Raises ParameterError if a
        pattern selects a codec for a key that is not floating-point.
        """
        is_floating = dtype.type.__name__ in FLOATS  # `dtype.name` would take longer than the rest of this method.
        for pattern, params in self.per_key:
            if fnmatchcase(str(key), pattern):
                if not is_floating and params.type != "none":
                    allowed = f"none: key {key!r}, which the pattern {pattern!r} matches, has dtype {dtype.name}"
                    error = parameter_error("type", type_name(params), allowed)
                    error.key = key
                    raise error
                return self._unless_small(params, n_elements)

        if self.default is None or not is_floating:
            return RAW
        return self._unless_small(self.default, n_elements)

    def pull_codec_for(self, key: Key, n_elements: int, dtype: np.dtype[Any]) -> Codec | None:
        """Return the codec with which servers encode a key's pulled values, or None if they are sent uncompressed.

        Integer keys, small keys, single numbers (a loss, a counter) and keys whose `pull` is `none` are uncompressed.
        """
        pull = self.params_for(key, n_elements, dtype).pull
        if pull == "none" or n_elements < max(2, pull.min_elements):
            return None
        return make_codec(pull)

    def check_asynchronous(self, store: str) -> None:
        """Raise ParameterError if any key has compressed pulls, which the asynchronous `store` cannot support."""
        if any(params.pull != "none" for params in self.all_params()):
            allowed = (
                f"'none' on {store!r}: compressed pulls need all workers to hold the same value. "
                "Add 'pull': 'none' to the compression parameters"
            )
            raise parameter_error("pull", "a codec", allowed)

    def check_workers(self, workers: int, tolerates_loss: bool = False) -> None:
        """Raise ParameterError if a codec does not suit the number of workers, or the loss of a worker.

        `tolerates_loss` says that the job continues without lost workers, which rules out codecs that accumulate state
        on the servers. Codecs marked `one_worker` are refused if there are several workers.
        """
        for params in self.all_params():
            if tolerates_loss and codec_class(params.type).accumulates:
                allowed = f"another codec with min_workers: {params.type} keeps state for lost workers too"
                raise parameter_error("type", params.type, allowed)
            if workers > 1 and codec_class(params.type).one_worker:
                allowed = f"another codec with {workers} workers: the bias of {params.type} does not average out"
                raise parameter_error("type", params.type, allowed)

    def check_optimizer(self, hyperparameters: Mapping[str, Any]) -> None:
        """Raise ConfigError if a codec's default parameters do not suit an optimizer with these `hyperparameters`."""
        for setting in self.given:
            check_optimizer(setting, hyperparameters)

    def check_without_servers(self, user: str) -> None:
        """Raise ConfigError if a codec allows only servers to decode. `user` names what has no servers."""
        for params in self.all_params():
            check_decodes_on_workers(make_codec(params), user)

    def whole_codec(self, key: Key, n_elements: int, dtype: np.dtype[Any], chunk_elements: int) -> Codec | None:
        """Return the codec if it may encode this key whole, so that one server must hold the key; otherwise None.

        That is a codec whose unit is the key, even if the key is below `min_elements`, or one whose buckets the chunks
        would cut.

        Raises:
            ParameterError: the key's chunks would cut the buckets of its pulls.
        """
        if (pull := self.pull_codec_for(key, n_elements, dtype)) is not None:
            check_pulls(pull, key, n_elements, chunk_elements)

        # A whole-key codec counts even if the key is below its `min_elements`.
        if (codec := make_codec(self.params_for(key, _ANY_SIZE, dtype))).unit == "key":
            return codec
        codec = make_codec(self.params_for(key, n_elements, dtype))
        return codec if is_encoded_whole(codec, n_elements, chunk_length(n_elements, chunk_elements)) else None

    def all_params(self) -> list[Params]:
        """Return the default parameters, if there are any, and those of all patterns."""
        defaults = [] if self.default is None else [self.default]
        return [*defaults, *(params for _, params in self.per_key)]

    @staticmethod
    def _unless_small(params: Params, n_elements: int) -> Params:
        """Return `params`, or uncompressed parameters with the same momentum if the key is below `min_elements`."""
        if n_elements >= params.min_elements:
            return params

        # A small key keeps the momentum correction, since the servers' optimizer then has no momentum of its own.
        return RAW if not params.momentum else NoneParams(momentum=params.momentum, on_nonfinite=params.on_nonfinite)


@cache
def for_pseudo_gradients(params: Params) -> Params:
    """Return the parameters with which a pseudo-gradient is pushed: `balanced` without error feedback decorrelates."""
    if type(params) is BalancedParams and not feedback_enabled(make_codec(params)):
        return DecorrelatedParams(**structs.asdict(params))
    return params


def with_bits(params: Params, bits: int | None) -> Params:
    """Return a copy of `auto`'s parameters with `bits` bits per element.

    The parameters are returned unchanged for other codecs, or if `bits` is None.
    """
    return structs.replace(params, bits=bits) if bits and isinstance(params, BalancedParams) else params


def warm_up(policy: CompressionPolicy | None, announce: bool = False) -> None:
    """Compile the kernels of the policy's codecs, or load them from the cache, so that no push waits for that.

    It runs each push codec and pull codec on test arrays, and blocks until that is done. None does nothing.

    With `announce`, a notice is logged if a kernel is not in the cache. One process of each job should set it.
    """
    if policy is None:
        return

    # This refuses an invalid thread count before the first push.
    thread_count()
    notice = partial(inform, "compiling compression kernels; this takes up to a minute on first use")
    with at_first_compilation(notice) if announce else nullcontext():
        for params in policy.all_params():
            _run_once(params)
            if params.pull != "none":
                _run_once(params.pull)


@cache
def _run_once(params: Params) -> None:
    """Compile a codec's kernels by encoding, decoding and summing test arrays, once for each `params`.

    Nothing is done for `none`, or for a codec whose unit is the key. For `2bit`, the kernels of buckets are run too.

    The arrays are chosen to take every path through the kernels.
    """
    if params.type == "none" or codec_class(params.type).unit == "key":
        return  # These codecs use plain array arithmetic.

    varied = np.sin(np.arange(_ELEMENTS))
    equal = np.ones(_ELEMENTS)
    sparse = np.eye(1, _ELEMENTS)[0]
    for values in (varied, equal, sparse, np.linspace(-1, 1, 512)):
        x = values.astype(np.float32)
        threshold_for(x)  # `SentWatch` calls this for its warnings, whatever the codec.
        encoder = KeyEncoder("warm-up", x.size, x.dtype)
        for chunk in encoder.encode(encoder.prepare(x, params, params.warmup_rounds + 1)):
            codec = chunk.decoder
            if not codec.decodes_on_workers:  # This process may be a worker.
                continue
            opened = codec.open(chunk.payload, Context("warm-up", chunk.n))
            codec.write(opened, np.empty(chunk.n, np.float32))
            codec.add_all([opened, opened], np.zeros(chunk.n, np.float32))

    # Buckets of small keys have their own kernels, which are the same for all parameters.
    if params.type == "2bit":
        bucket = BucketEncoder([KeyEncoder("warm-up", x.size, x.dtype)], TwoBitParams())
        prepared = bucket.prepare(x, [1])
        assert prepared is not None
        sum_payloads([bucket.encode(prepared)], bucket.elements)


def policy_to_json(policy: CompressionPolicy | None) -> str:
    """Serialize a policy as JSON for a message. Equal policies give equal text. None means no compression."""
    if policy is None:
        return "null"
    default = None if policy.default is None else params_to_strings(policy.default)
    per_key = [[pattern, params_to_strings(params)] for pattern, params in policy.per_key]
    return json.dumps({"params": default, "per_key": per_key}, sort_keys=True)


def policy_from_json(text: str) -> CompressionPolicy | None:
    """Parse a result of `policy_to_json`. None means no compression.

    Raises ConfigError if the text is malformed, and the errors of `CompressionPolicy.parse`.
    """
    try:
        data = json.loads(text)
        return None if data is None else CompressionPolicy.parse(data["params"], dict(data["per_key"]))
    except (KeyError, TypeError, AttributeError, RecursionError, json.JSONDecodeError) as error:
        raise ConfigError(f"invalid compression setting: {text[:200]!r}") from error
