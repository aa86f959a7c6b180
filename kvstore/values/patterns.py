"""Warns of patterns in `per_key`, `lr_mult`, `wd_mult` and `multipliers` that match no key of the store."""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Any

from kvstore.errors import nearest_first
from kvstore.shared_types import Key

log = logging.getLogger("kvstore")

MAX_WARNINGS = 5
"""The most patterns of one argument that get their own warning. Finding similar names is slow for many keys."""
_NAMES_SHOWN = 3
"""The number of similar keys that a warning lists."""
_WILDCARD = re.compile(r"[*?\[]")
_INTEGER = re.compile(r"-?\d+")


class GeneratedPatterns(dict[str, Any]):
    """A `per_key` that gradkv has built itself. Users cannot correct its patterns, so they get no warning."""


class PatternCheck:
    """Collects the key patterns of a store's settings, and later warns of those that match no key.

    Scripts create keys after the setting, and some create each key just before its first push. So the patterns are
    compared when a key is pushed for the second time, which shows that a whole step has passed. Callers hold the
    store's lock.
    """

    def __init__(self, keys: Collection[Key], enabled: bool) -> None:
        """Start without pending patterns.

        `keys` is a live view of the store's keys. Only rank 0 is `enabled`: other ranks may know only some keys.
        """
        self.pending: dict[tuple[str, bool], list[str]] = {}
        """The unchecked patterns, by argument and by whether the setting was for row-sparse keys' own optimizers."""
        self._keys = keys
        self._enabled = enabled

        # These are the keys that were pushed since the last new pattern. A second push of one triggers the check.
        self._pushed: set[Key] = set()
        self._checked: set[tuple[str, str]] = set()
        """The (argument, pattern) pairs that were checked. A script that repeats a setting gets only one warning."""

    def expect(self, argument: str, patterns: Iterable[str] | None, of_tables: bool = False) -> None:
        """Record the patterns of a setting for a later check, in place of those pending for `argument` and `of_tables`.

        Patterns that were checked before are omitted. For None, `GeneratedPatterns` or a disabled check, the earlier
        patterns are only dropped. New patterns restart the wait for a whole step.
        """
        if not self._enabled or isinstance(patterns, GeneratedPatterns):
            patterns = None
        unchecked = [pattern for pattern in patterns or () if (argument, pattern) not in self._checked]
        earlier = self.pending.pop((argument, of_tables), [])
        if unchecked:
            self.pending[argument, of_tables] = unchecked
        if not set(unchecked).issubset(earlier):
            self._pushed.clear()

    def expect_optimizer(self, lr_mult: Mapping[str, float], wd_mult: Mapping[str, float], of_tables: bool) -> None:
        """Record the patterns of a new optimizer's `lr_mult` and `wd_mult` for a later check.

        They replace the pending ones. Entries of `wd_mult` that `param_idx2name` may have added are omitted.
        """
        self.expect("lr_mult", lr_mult, of_tables)
        self.expect("wd_mult", _without_idx2name(wd_mult), of_tables)

    def expect_multipliers(self, multipliers: Mapping[Any, Any] | None, of_tables: bool) -> None:
        """Record the patterns of `set_learning_rate` for a later check. None leaves the earlier ones pending."""
        if multipliers is not None:
            self.expect("multipliers", map(str, multipliers), of_tables)

    def before_push(self, pushed: Collection[Key]) -> None:
        """Record the keys of a push, and run the check if one is pushed again. This is needed only while `pending`."""
        if self._pushed.isdisjoint(pushed):
            self._pushed.update(pushed)
        else:
            self.finish()

    def finish(self) -> None:
        """Warn of the pending patterns that match no key, unless nothing has been pushed since they were set.

        All pending patterns then count as checked, and the record of pushed keys is cleared. If nothing has been
        pushed, they stay pending.
        """
        if not (self.pending and self._pushed):
            return
        pending = self.pending
        self.pending = {}
        self._pushed = set()

        names = {str(key) for key in list(self._keys)}
        for (argument, _), patterns in pending.items():
            self._checked.update((argument, pattern) for pattern in patterns)
            _warn(argument, [pattern for pattern in patterns if not _matches(argument, pattern, names)], names)


def _matches(argument: str, pattern: str, names: Collection[str]) -> bool:
    """Return whether a glob `pattern` of the setting `argument` matches any of the key `names`.

    Except for `per_key`, a name also matches if it equals the pattern literally, as 'w[0]' does.
    """
    if not _WILDCARD.search(pattern):
        return pattern in names
    # Multipliers also take a name such as 'w[0]' literally, but `per_key` does not.
    is_literal_match = argument != "per_key" and pattern in names
    return is_literal_match or any(fnmatchcase(name, pattern) for name in names)


def _warn(argument: str, unmatched: list[str], names: Collection[str]) -> None:
    """Log a warning with similar keys for each of the first `MAX_WARNINGS` patterns, and one for all others."""
    for pattern in unmatched[:MAX_WARNINGS]:
        similar = ", ".join(map(repr, nearest_first(pattern, names)[:_NAMES_SHOWN]))
        log.warning(
            "%s: the pattern %r matches no key so far: correct or remove it. The most similar keys are %s",
            argument,
            pattern,
            similar,
        )
    if others := unmatched[MAX_WARNINGS:]:
        log.warning("%s: %d more patterns match no key, the first of which is %r", argument, len(others), others[0])


def _without_idx2name(wd_mult: Mapping[str, float]) -> list[str]:
    """Return the patterns of a `wd_mult`, without those that MXNet's option `param_idx2name` may have added.

    If the first pattern is an integer and the second is not, all entries with the factor 0 and no '*' are dropped.
    Otherwise all patterns are returned.

    The option puts the number and the name of each undecayed parameter first, with the factor 0. Only one of the two
    is a key. A specification does not record which entries those were, so they are recognized by this form.
    """
    patterns = list(wd_mult)
    if len(patterns) < 2 or not _INTEGER.fullmatch(patterns[0]) or _INTEGER.fullmatch(patterns[1]):
        return patterns
    return [pattern for pattern in patterns if wd_mult[pattern] != 0 or "*" in pattern]
