"""Reads what a job has left behind, and compares two such records.

A record is a tree of JSON values. Those under a key "bits" are exact, and so hold only on one kind of processor.
"""

import hashlib
import json
import math
import re
from pathlib import Path

import numpy as np
import safetensors

STORED = Path(__file__).with_name("stored")
KEEP_IN = "GRADKV_TEST_RECORDS"
"""The variable that names a folder in which the tests leave their whole records."""
CHECKPOINT_FILE = re.compile(r"round-\d+\.\w+\.(server-\d+-of-\d+|worker-\d+)|local_steps\..*\.safetensors")
VOLATILE = re.compile(r"/(digest|save|jobs|run|set|gradkv/command|gradkv/description)(/|$)")
"""The entries that differ between two runs: random ids, digests that cover them, the order of a set, the command with
its paths and times, and the job's description, which is that of whichever machine came first.
"""
FLOATS = {"F32": np.float32, "F64": np.float64}


def read_steps(folder):
    """Return the lines that the processes have written, each by a name that says where it is."""
    lines = {}
    for path in sorted(folder.iterdir()):
        attempt, machine, rank = path.name.split(".")
        for number, line in enumerate(path.read_text().splitlines()):
            lines[f"attempt {attempt}, machine {machine}, rank {rank}, line {number}"] = json.loads(line)
    return lines


def read_checkpoints(folder, moment):
    """Return a summary of each of gradkv's checkpoint files on the disks, by `moment` and its path without ids."""
    files = {}
    for path in folder.glob("disk*/**/*"):
        if CHECKPOINT_FILE.fullmatch(path.name):
            name = re.sub(r"\b[0-9a-f]{8,}\b", "ID", str(path.relative_to(folder)))
            files[f"{moment}, {name}"] = _summary(path.read_bytes(), folder)
    return dict(sorted(files.items()))


def _summary(data, folder):
    """Return a file's number of entries, a weighted sum of its floats, and the exact value or digest of each entry."""
    bits, sums = {}, []
    for name, value in sorted(_entries(data), key=lambda entry: entry[0]):
        if VOLATILE.search(name):
            continue
        if not isinstance(value, dict):
            bits[name] = value.replace(str(folder), "FOLDER") if isinstance(value, str) else value
            continue
        bits[name] = hashlib.sha256(value["data"]).hexdigest()[:16]
        if value["dtype"] in FLOATS:
            numbers = np.frombuffer(value["data"], FLOATS[value["dtype"]])
            sums.append(math.fsum(np.abs(numbers) * (2 + np.cos(np.arange(numbers.size)))))
    return {"arrays": len(sums), "sum": math.fsum(sums), "bits": bits}


def _entries(data, prefix=""):
    """Yield the name and value of each tensor and each piece of metadata, also of the files within this one."""
    header = json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])
    for name, text in header.get("__metadata__", {}).items():
        yield from leaves(json.loads(text) if text.startswith(("{", "[")) else text, f"{prefix}/{name}")
    for name, tensor in safetensors.deserialize(data):
        if tensor["dtype"] == "U8" and tensor["data"][8:10] == b'{"':
            yield from _entries(bytes(tensor["data"]), f"{prefix}/{name}")
        else:
            yield f"{prefix}/{name}", tensor


def leaves(tree, path=""):
    """Yield the path and the value of everything in a tree of JSON values that is neither a list nor a dictionary."""
    if not isinstance(tree, dict | list):
        yield path, tree
        return
    for key, branch in tree.items() if isinstance(tree, dict) else enumerate(tree):
        yield from leaves(branch, f"{path}/{key}")


def without_bits(tree):
    """Return the part of a record that holds on any processor, up to rounding."""
    if isinstance(tree, dict):
        return {key: without_bits(branch) for key, branch in tree.items() if key != "bits"}
    if isinstance(tree, list):
        return list(map(without_bits, tree))
    return float(f"{tree:.8g}") if isinstance(tree, float) else tree


def differences(expected, found, tolerance=0.0):
    """Return a line for each value that differs, in the order of `expected`. Floats may differ by `tolerance`."""
    expected, found = dict(leaves(expected)), dict(leaves(found))

    def is_equal(first, second):
        if isinstance(first, float) and isinstance(second, float):
            return math.isclose(first, second, rel_tol=tolerance, abs_tol=tolerance)
        return first == second

    pairs = ((path, expected.get(path, "nothing"), found.get(path, "nothing")) for path in expected | found)
    return [f"{path}: {first} became {second}" for path, first, second in pairs if not is_equal(first, second)]
