"""Finds the recorded checkpoints that differ in format, so that each format is resumed only once.

A format can change without a new version number, for example by an optional entry. So this compares the files
themselves: all releases record the same trainings, and two checkpoints count as one format only if they have the same
entries with the same values. Only random identifiers, digests, temporary paths and rounding errors may differ.
Content that this file cannot decode must be equal, so a doubt costs a test run and never loses one.
"""

import io
import json
import re
import tarfile
import zipfile
from collections import defaultdict

import numpy as np

RANDOM = re.compile(r"\b(?:[0-9a-f]{8}|[0-9a-f]{32}|[0-9a-f]{64})\b|/tmp\w{8}/\w+")
IGNORED = ("digest", "serialization_id")
"""The checksum of a checkpoint file, and the random identifier that `torch.save` adds."""


def parts(data):
    """Yield the content of a file, and of the files within it, as texts and arrays."""
    if data.startswith(b"PK\3\4"):
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            yield from parts_of_files({name: archive.read(name) for name in archive.namelist()})
    elif data[8:10] == b'{"':  # safetensors
        start = 8 + int.from_bytes(data[:8], "little")
        for name, entry in sorted(json.loads(data[8:start]).items()):
            tensor = data[start:][slice(*entry.pop("data_offsets", [0]))]
            yield RANDOM.sub("", json.dumps([name, entry], sort_keys=True))
            if entry.get("dtype") == "F32":
                yield np.frombuffer(tensor, "<f4")
            elif name not in IGNORED:
                yield from parts(tensor)
    elif data.startswith(b"\x93NUMPY"):
        yield np.load(io.BytesIO(data))
    else:
        yield RANDOM.sub("", data.decode("latin-1"))


def parts_of_files(files):
    for name, data in sorted(files.items()):
        if not name.endswith(IGNORED):
            yield RANDOM.sub("", name)
            yield from parts(data)


def read_cases(path):
    """Return the files of each case in a release's archive."""
    cases = defaultdict(dict)
    with tarfile.open(path) as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            _, case, name = member.name.split("/", 2)
            cases[case][name] = archive.extractfile(member).read()
    return cases


def distinct(releases):
    """Yield a release and a case for each format. `releases` maps a release to the result of `read_cases`."""
    seen = defaultdict(list)
    for release, cases in releases.items():
        for case, files in sorted(cases.items()):
            content = [*parts_of_files(files)]
            layout = (part if isinstance(part, str) else (part.dtype, part.shape) for part in content)
            values = np.concatenate([[], *(part.ravel() for part in content if not isinstance(part, str))])
            earlier = seen[case, *layout]
            if not any(np.allclose(values, other, rtol=0, atol=1e-6) for other in earlier):
                earlier.append(values)
                yield release, case
