"""A script's reports of its progress: logged numbers such as a loss, and the user state that checkpoints keep."""

from __future__ import annotations

import json
import math
import reprlib
import threading
from collections.abc import Mapping
from typing import Annotated, SupportsFloat

import msgspec

from kvstore.errors import ParameterError
from kvstore.shared_types import encodable
from kvstore.validation import wrong_parameter

MAX_LOGGED_NAMES = 32
"""The maximum number of different names that one worker may log."""
MAX_LOGGED_NAME_CHARS = 1024
"""The maximum length of a logged name, so that all names fit into a heartbeat."""


class LoggedMetrics:
    """Accumulates the numbers that a script logs, by name, for the next report. Any thread may use it.

    `latest` has the last value of each name.
    """

    def __init__(self) -> None:
        """Start with no latest values, no counts of non-finite values and no running means, and create their lock."""
        self.latest: dict[str, float] = {}
        self.non_finite: dict[str, int] = {}  # Counts of NaN and infinite values. Replaced, never modified.
        self._untold: dict[str, list[float]] = {}  # By name, [sum, count] of the values since the last `take`.
        self._guard = threading.Lock()

    def add(self, values: Mapping[str, SupportsFloat]) -> None:
        """Record one value for each name.

        Each value becomes its name's `latest`, and joins the mean that `take` returns. NaN and infinity do so too, and
        are also counted in `non_finite`.

        Raises:
            ParameterError: A value is not a number, a name is too long or not valid Unicode, or there are more than
                `MAX_LOGGED_NAMES` names. Nothing is recorded.
        """
        for name in values:
            if len(name) > MAX_LOGGED_NAME_CHARS or encodable(name) != name:
                allowed = f"at most {MAX_LOGGED_NAME_CHARS} characters that UTF-8 can encode (no lone surrogates)"
                raise wrong_parameter("log", "a name", reprlib.repr(name), allowed)

        numbers = {name: _number(name, value) for name, value in values.items()}
        with self._guard:
            if len(self.latest.keys() | numbers.keys()) > MAX_LOGGED_NAMES:
                raise wrong_parameter("log", "values", list(numbers), f"at most {MAX_LOGGED_NAMES} names per worker")

            for name, number in numbers.items():
                sum_and_count = self._untold.setdefault(name, [0.0, 0.0])
                sum_and_count[0] += number
                sum_and_count[1] += 1
                if not math.isfinite(number):
                    self.non_finite = {**self.non_finite, name: self.non_finite.get(name, 0) + 1}
            self.latest |= numbers

    def take(self) -> dict[str, float]:
        """Return the mean of each name's values since the last call, and start new means.

        Names without a new value are omitted. `latest` and `non_finite` are kept.
        """
        with self._guard:
            unreported = self._untold
            self._untold = {}
        return {name: total / count for name, (total, count) in unreported.items()}


def _number(name: str, value: SupportsFloat) -> float:
    """Convert a number or a one-element array to a float, or raise ParameterError for the logged `name`."""
    try:
        # Arrays and tensors are converted by their `item` method. Plain numbers have none.
        return float(getattr(value, "item", lambda: value)())
    except TypeError, ValueError, RuntimeError:
        allowed = "a single number, such as the mean"
        raise wrong_parameter("log", name, type(value).__name__, allowed) from None


type UserState = dict[str, Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)] | float | str]
"""The type of `KVStore.user_state`."""
MAX_USER_STATE_BYTES = 4096
"""The maximum size of a user's state as JSON text."""
LAST_ROUND = "gradkv/local steps"
"""The hidden entry of the user state in which `LocalSteps` saves its position, as 'ROUND STEPS'."""
LEDGER = "gradkv/sampler"
"""The hidden entry with the ledger of `ElasticSampler`."""
SCHEDULERS = "gradkv/schedulers"
"""The hidden entry with the position of each registered learning-rate scheduler at the last round, as JSON."""
SCHEDULE = "gradkv/round length"
"""The hidden entry with the choice of `sync_every="auto"`, as JSON."""
DESCRIPTION = "gradkv/description"
"""The hidden entry with the description of the model, the data and the optimizer, as JSON."""
TRAINING_RUN = "gradkv/training run"
"""The hidden entry that says which of the script's training runs this is, as JSON."""
FIRST_LOSS = "gradkv/first loss"
"""The hidden entry with the mean loss of the training run's first round, as JSON."""
INITIAL_WEIGHTS = "gradkv/initial weights"
"""The hidden entry with the signatures of the weights from which the job's script began, as JSON."""
COMMAND = "gradkv/command"
"""The hidden entry that describes the command with which the training began, as JSON."""
_OWN = (LAST_ROUND, LEDGER, SCHEDULERS, SCHEDULE, DESCRIPTION, TRAINING_RUN, FIRST_LOSS, INITIAL_WEIGHTS, COMMAND)


def without_own(state: Mapping[str, int | float | str]) -> UserState:
    """Return the user's entries of `state`, without the library's hidden ones."""
    return {name: value for name, value in state.items() if name not in _OWN}


def replaced_user_state(old: Mapping[str, int | float | str], new: object) -> UserState:
    """Validate `new` as a user state, and return it with the hidden entries of `old` that it lacks.

    `TRAINING_RUN`, `INITIAL_WEIGHTS` and `COMMAND` always come from `old`. They describe this script and its run,
    whatever the script loads.
    """
    kept = (TRAINING_RUN, INITIAL_WEIGHTS, COMMAND)
    new_state = {name: value for name, value in check_user_state(new).items() if name not in kept}
    return {name: value for name, value in old.items() if name in _OWN} | new_state


def check_user_state(state: object) -> UserState:
    """Return a copy of `state`, or raise ParameterError unless it is a small dict of finite numbers and strings.

    The limit is `MAX_USER_STATE_BYTES` of JSON. The library's hidden entries are kept, and do not count toward it.
    """
    allowed = f"a dictionary from names to finite numbers and strings, of at most {MAX_USER_STATE_BYTES} bytes as JSON"

    # Check the entries one by one first, so that the error can name the invalid one.
    for name, value in state.items() if isinstance(state, Mapping) else ():
        try:
            json.dumps(msgspec.convert({name: value}, UserState), allow_nan=False, ensure_ascii=False).encode()
        except UnicodeEncodeError as error:
            given = f"user_state[{name!r}] = {reprlib.repr(value)} has a lone surrogate, which UTF-8 cannot encode"
            advice = "Store a file name that is not valid UTF-8 as json.dumps(name)"
            raise ParameterError(f"{given}. {advice}", parameter="user_state") from error
        except (msgspec.ValidationError, ValueError) as error:
            given = f"user_state[{name!r}] is {reprlib.repr(value)}, but user_state must be {allowed}"
            advice = "Convert a tensor with .item(), and a list or dictionary with json.dumps"
            raise ParameterError(f"{given}. {advice}", parameter="user_state") from error

    try:
        checked: UserState = msgspec.convert(state, UserState)
        size = len(json.dumps(without_own(checked), allow_nan=False))
    except (msgspec.ValidationError, ValueError) as error:
        raise ParameterError(f"user_state must be {allowed}: {error}", parameter="user_state") from error
    if size > MAX_USER_STATE_BYTES:
        raise ParameterError(f"user_state takes {size} bytes; it must be {allowed}", parameter="user_state")
    return checked
