"""Errors cross the wire and processes whole, and they end at the user's line."""

import logging
import pickle
import traceback

import numpy as np
import pytest

import kvstore
from kvstore import errors
from kvstore.errors import KVStoreError, ServerError, from_wire, nearest_first, to_wire


def tree(root: type[KVStoreError]) -> list[type[KVStoreError]]:
    return [root] + [cls for child in root.__subclasses__() for cls in tree(child)]


EVERY = [cls for cls in tree(KVStoreError) if cls.__module__ == "kvstore.errors"]


@pytest.mark.parametrize("cls", EVERY, ids=lambda cls: cls.__name__)
def test_round_trip_over_the_wire_keeps_class_text_and_facts(cls: type[KVStoreError]) -> None:
    error = cls("worker 3 lost", rank=3, role="worker", key="w", age=1.5, nothing=None)
    back = from_wire(*to_wire(error))
    assert type(back) is cls
    assert str(back) == "worker 3 lost" and back.facts == error.facts
    assert back.rank == 3 and back.role == "worker" and back.key == "w"


@pytest.mark.parametrize("cls", EVERY, ids=lambda cls: cls.__name__)
def test_survives_the_pickling_that_user_programs_do(cls: type[KVStoreError]) -> None:
    back = pickle.loads(pickle.dumps(cls("text", rank=1)))  # noqa: S301 (own data; multiprocessing does it)
    assert type(back) is cls and back.text == "text" and back.rank == 1


def test_foreign_exception_travels_as_server_error() -> None:
    name, text, facts = to_wire(ZeroDivisionError("division by zero"))
    back = from_wire(name, text, facts)
    assert type(back) is ServerError and "ZeroDivisionError: division by zero" in str(back)


@pytest.mark.parametrize("name", ["SystemExit", "os.system", "", "__import__", "object"])
def test_unknown_class_name_from_the_wire_becomes_server_error(name: str) -> None:
    assert type(from_wire(name, "x", {})) is ServerError


@pytest.mark.parametrize(
    "fact", ["text", "facts", "self", "__class__", "__reduce__", "args", "with_traceback", "a-b", ""]
)
def test_facts_from_the_wire_cannot_replace_what_the_error_is(fact: str) -> None:
    error = from_wire("JoinError", "real text", {fact: "hostile", "rank": 2})
    assert error.rank == 2 and error.text == "real text" and type(error).__name__ == "JoinError"
    assert error.args == ("real text",) and callable(error.with_traceback) and "hostile" not in str(error)


def test_attributes_that_were_not_given_read_as_none() -> None:
    error = KVStoreError("x")
    assert (error.key, error.rank, error.role, error.address) == (None, None, None, None)


@pytest.mark.parametrize(
    ("cls", "builtin"),
    [("OperationTimeoutError", TimeoutError), ("PeerLostError", ConnectionError), ("ConfigError", ValueError),
     ("KeyNotInitializedError", LookupError), ("NotSupportedError", NotImplementedError)],
)  # fmt: skip
def test_errors_can_be_caught_as_the_builtin_they_resemble(cls: str, builtin: type[Exception]) -> None:
    assert issubclass(getattr(errors, cls), builtin)


def test_nearest_name_comes_first() -> None:
    assert nearest_first("2bitt", ["topk", "2bit", "qsgd"])[0] == "2bit"
    assert nearest_first("TOPK", ["2bit", "topk"])[0] == "topk"


def test_users_catch_errors_by_the_package() -> None:
    classes = [
        name for name, found in vars(errors).items() if isinstance(found, type) and issubclass(found, KVStoreError)
    ]
    assert [name for name in classes if getattr(kvstore, name, None) is not getattr(errors, name)] == []
    assert set(classes) <= set(dir(kvstore)) == set(kvstore.__all__)


def _functions(error: BaseException) -> list[str]:
    return [frame.name for frame in traceback.extract_tb(error.__traceback__)]


def _wrong_push() -> KVStoreError:
    store = kvstore.create("local")
    store.init("w", np.zeros(2, np.float32))
    with pytest.raises(kvstore.ArrayError) as caught:
        store.push("w", np.zeros(3, np.float32))
    return caught.value


def test_a_users_mistake_shows_the_users_line_alone() -> None:
    assert _functions(_wrong_push()) == ["_wrong_push"]
    with pytest.raises(kvstore.UnknownNameError) as caught:
        kvstore.create("locale")
    assert _functions(caught.value) == ["test_a_users_mistake_shows_the_users_line_alone"]


def test_all_is_shown_when_debugging() -> None:
    log = logging.getLogger("kvstore")
    before = log.level
    log.setLevel(logging.DEBUG)
    try:
        assert "check_match" in _functions(_wrong_push())
    finally:
        log.setLevel(before)


def test_frames_of_the_users_own_updater_stay() -> None:
    store = kvstore.create("local")
    store.init("w", np.zeros(2, np.float32))

    def updater(key: int | str, gradient: object, value: object) -> None:
        store.pull("v")

    store.set_updater(updater)
    with pytest.raises(kvstore.KeyNotInitializedError) as caught:
        store.push("w", np.zeros(2, np.float32))
    assert _functions(caught.value) == ["test_frames_of_the_users_own_updater_stay", "updater"]


def test_other_errors_keep_every_frame() -> None:
    store = kvstore.create("local")
    store.init("w", np.zeros(2, np.float32))
    store.set_updater(lambda key, gradient, value: 1 // 0)  # type: ignore[arg-type]
    with pytest.raises(ZeroDivisionError) as caught:
        store.push("w", np.zeros(2, np.float32))
    assert "update_by" in _functions(caught.value)


def test_ctrl_c_shows_the_users_line_alone() -> None:
    def interrupt(key: object, gradient: object, value: object) -> None:
        raise KeyboardInterrupt

    store = kvstore.create("local")
    store.init("w", np.zeros(2, np.float32))
    store.set_updater(interrupt)
    with pytest.raises(KeyboardInterrupt) as caught:
        store.push("w", np.zeros(2, np.float32))
    assert _functions(caught.value) == ["test_ctrl_c_shows_the_users_line_alone", "interrupt"]
