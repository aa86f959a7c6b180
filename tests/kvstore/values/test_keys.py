"""What a key, a list or mapping of keys, and their values may be."""

from typing import Any

import numpy as np
import pytest

from kvstore.errors import ArrayError, ParameterError
from kvstore.values.keys import (
    check_key,
    group_names,
    keys_of,
    mirrored,
    names_of,
    outs_in,
    pair_outs,
    pair_values,
    single_values,
)

A, B = np.zeros(2), np.ones(2)


@pytest.mark.parametrize("key", [0, -1, 2**63 - 1, -(2**63), "", "a/b", "x" * 1024, "ключ", "🗝"])
def test_keys_are_kept_as_they_are(key: int | str) -> None:
    assert check_key(key) == key
    assert type(check_key(key)) is type(key)


def test_numpy_integers_and_strings_become_plain_ones() -> None:
    assert type(check_key(np.int64(7))) is int
    assert type(check_key(np.str_("w"))) is str


@pytest.mark.parametrize("key", [True, np.True_, 1.0, None, b"w", (1, 2), 2**63, -(2**63) - 1, "\ud800"])
def test_what_is_no_key_is_refused(key: object) -> None:
    with pytest.raises(ParameterError, match="cannot be a key"):
        check_key(key)


def test_the_refusal_of_a_wide_integer_names_the_range() -> None:
    with pytest.raises(ParameterError, match=r"-9223372036854775808 to 9223372036854775807"):
        check_key(2**64)


def test_lists_may_mix_types_but_not_repeat() -> None:
    assert keys_of([1, "x"]) == [1, "x"]
    assert keys_of((3, "3")) == [3, "3"]
    assert keys_of({"a": 1}.keys()) == ["a"]
    with pytest.raises(ParameterError, match="'x' occurs twice"):
        keys_of(["x", 1, "x"])


def test_values_are_paired_with_keys() -> None:
    assert _plain(pair_values("w", A, "push")) == [("w", [id(A)])]
    assert _plain(pair_values("w", [A, B], "push")) == [("w", [id(A), id(B)])]
    assert _plain(pair_values(["w", 3], [A, [A, B]], "push")) == [("w", [id(A)]), (3, [id(A), id(B)])]
    assert _plain(pair_values({"w": A, 3: [B]}, None, "push")) == [("w", [id(A)]), (3, [id(B)])]
    assert pair_values([], [], "push") == []


def test_numbers_are_one_array() -> None:
    assert pair_values("w", 1.5, "push") == [("w", [1.5])]
    assert pair_values("w", [1, 2], "push") == [("w", [[1, 2]])]
    assert pair_values(["w"], [[1, 2]], "push") == [("w", [[1, 2]])]


@pytest.mark.parametrize(
    ("key", "value", "text"),
    [
        ("w", None, "no value was given for key 'w'"),
        ("w", [], "empty"),
        ("w", [A, 1.0], "mixes"),
        (["v", "w"], A, "2 keys need a list of 2 values"),
        (["v", "w"], [A], "2 keys, but 1 values"),
        (["w"], [A, B], "1 keys, but 2 values"),
        ({"w": A}, A, "already contains the values"),
    ],
)
def test_values_that_do_not_pair_are_refused(key: Any, value: Any, text: str) -> None:
    with pytest.raises(ArrayError, match=f"push.*{text}"):
        pair_values(key, value, "push")


def test_outs_are_paired_with_keys() -> None:
    assert pair_outs(["v", "w"], None, "pull") == [("v", []), ("w", [])]
    assert _plain(pair_outs("w", A, "pull")) == [("w", [id(A)])]
    assert _plain(pair_outs("w", [A, B], "pull")) == [("w", [id(A), id(B)])]
    assert _plain(pair_outs(["v", "w"], [A, B], "pull")) == [("v", [id(A)]), ("w", [id(B)])]
    assert _plain(pair_outs({"v": 0, "w": 0}, {"w": B, "v": A}, "pull")) == [("v", [id(A)]), ("w", [id(B)])]
    with pytest.raises(ArrayError, match="'w'"):
        pair_outs(["v", "w"], [A, None], "pull")
    with pytest.raises(ArrayError, match="they must be the same"):
        pair_outs(["v", "w"], {"w": B}, "pull")


def test_results_mirror_the_form_of_the_keys() -> None:
    assert mirrored("w", [1]) == 1
    assert mirrored(["w"], [1]) == [1]
    assert mirrored({"v": A, "w": B}, [1, 2]) == {"v": 1, "w": 2}
    assert mirrored([], []) == []


def _plain(pairs: list[tuple[int | str, list[Any]]]) -> list[tuple[int | str, list[int]]]:
    return [(key, [id(array) for array in arrays]) for key, arrays in pairs]


def test_long_keys() -> None:
    assert check_key("é" * 1024) == "é" * 1024
    with pytest.raises(ParameterError, match="2049 bytes"):
        check_key("x" + "é" * 1024)


def test_single_values_are_one_array_per_key() -> None:
    a, b = np.ones(2), np.zeros(3)
    assert single_values(["a", "b"], [a, b], "init") == [("a", a), ("b", b)]
    with pytest.raises(ArrayError, match="init of key 'b' takes one array, got a list of 2"):
        single_values(["a", "b"], [a, [b, b]], "init")


def test_nested_mappings_name_keys_by_their_path() -> None:
    tree = {"dense": {"kernel": A, 0: B}, 3: B, "empty": {}}
    assert _plain(pair_values(tree, None, "init")) == [("dense/kernel", [id(A)]), ("dense/0", [id(B)]), (3, [id(B)])]
    assert _plain(pair_outs(tree, {3: A, "dense": {0: A, "kernel": B}}, "pull")) == [
        ("dense/kernel", [id(B)]), ("dense/0", [id(A)]), (3, [id(A)]),
    ]  # fmt: skip
    assert mirrored(tree, [1, 2, 3]) == {"dense": {"kernel": 1, 0: 2}, 3: 3, "empty": {}}
    with pytest.raises(ParameterError, match="'a/b' occurs twice"):
        keys_of({"a": {"b": A}, "a/b": B})
    with pytest.raises(ArrayError, match="they must be the same"):
        pair_outs(tree, {"dense": A}, "pull")


def test_a_mapping_of_arrays_that_cannot_be_written_asks_for_new_ones() -> None:
    immutable = type("Array", (), {"__module__": "jax", "__array__": lambda self: A})()
    assert outs_in({"a": {"b": immutable}}, None) is None
    tree = {"a": {"b": A}, "c": immutable}
    assert outs_in(tree, None) is tree
    assert outs_in(["a"], None) is None
    assert outs_in(tree, A) is A


def test_mappings_in_a_list_have_to_be_named() -> None:
    layers = [{"w": A}, {"w": B}]
    with pytest.raises(ParameterError, match=r"dict\(enumerate"):
        pair_values(layers, None, "init")
    with pytest.raises(ArrayError, match=r"key 'layers' has a list of mappings; .* dict\(enumerate"):
        pair_values({"layers": layers}, None, "init")
    assert keys_of(dict(enumerate(layers))) == ["0/w", "1/w"]


@pytest.mark.parametrize(
    ("keys", "groups"),
    [
        (["w", "b"], ["w", "b"]),
        (["a/b.w", "a.b/w"], ["a/b.w", "a.b/w"]),
        ([f"{layer}/{part}" for layer in "abcdefg" for part in ("w", "b")], sorted("abcdefg" * 2)),
        ([*range(100)], [f"{key - key % 9} to {min(key - key % 9 + 8, 99)}" for key in range(100)]),
        ([], []),
    ],
)
def test_groups(keys: list[int | str], groups: list[str]) -> None:
    assert group_names(keys) == groups


@pytest.mark.parametrize("key", [range(3, 5), np.array([3, 4]), np.array([3, 4], np.uint8)], ids=repr)
def test_a_range_or_an_integer_array_names_several_keys(key: Any) -> None:
    for names in (keys_of(key), names_of(key)):
        assert [(name, type(name)) for name in names] == [(3, int), (4, int)]
    for pair in (pair_values, pair_outs):
        assert [(name, id(array)) for name, (array,) in pair(key, [A, B], "push")] == [(3, id(A)), (4, id(B))]
        with pytest.raises(ArrayError):
            pair(key, [A], "push")
    assert mirrored(key, ["first", "second"]) == ["first", "second"]


@pytest.mark.parametrize("key", [range(1), np.array([0])], ids=repr)
def test_a_range_or_an_array_of_one_key_still_gives_a_list(key: Any) -> None:
    assert mirrored(key, ["only"]) == ["only"]


@pytest.mark.parametrize(
    "key", [np.array([1.0, 2.0]), np.array([True, False]), np.array([[1, 2]]), np.array([2**63], np.uint64)], ids=repr
)
@pytest.mark.parametrize("names", [keys_of, names_of])
def test_other_arrays_are_no_keys(names: Any, key: Any) -> None:
    with pytest.raises(ParameterError):
        names(key)


def test_an_integer_array_has_each_key_once() -> None:
    with pytest.raises(ParameterError, match="key 7 occurs twice"):
        names_of(np.array([7, 8, 7]))
