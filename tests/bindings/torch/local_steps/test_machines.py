"""`LocalSteps` with DDP or FSDP2 within machines. machines.py has the checks."""

from pathlib import Path

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]' in a clone")

from kvstore.bindings.torch.local_steps.layout import split
from kvstore.compat.discovery import instances_of
from kvstore.errors import ParameterError
from tests.launched import GRADKV, run_to_end

pytestmark = pytest.mark.slow

PROGRAM = str(Path(__file__).with_name("machines.py"))


@pytest.mark.parametrize("launcher", [[], [*GRADKV, "launch", "-n", "2", "--"]])
def test_two_machines_with_two_processes_each(tmp_path, preloaded, launcher):
    output = run_to_end(*launcher, *preloaded, PROGRAM, tmp_path, *(["nested"] if launcher else []))
    assert len(list(tmp_path.glob("done*"))) == 4, output


def test_replicas_are_machines_unless_there_is_one_or_a_size_is_given():
    assert split("abab", None) == [[0, 2], [1, 3]]
    assert split("aab", None) == [[0, 1], [2]]
    assert split("aa", None) == split("ab", None) == [[0], [1]]
    assert split("aaaa", 2) == [[0, 1], [2, 3]]
    for size in 3, 4:
        with pytest.raises(ParameterError, match="a divisor of the 4 processes"):
            split("aabb", size)


def test_instances_of_subclasses_are_found():
    class Wrapper:
        pass

    class Subclass(Wrapper):
        pass

    wrappers = [Wrapper(), Subclass()]
    assert instances_of(Wrapper) == wrappers
