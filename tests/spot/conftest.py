from importlib.util import find_spec

import pytest

from tests.preloaded import imports, server


@pytest.fixture(scope="session")
def python(preloaded):
    """As `preloaded`, with all frameworks."""
    for package in ("lightning", "peft", "trl"):
        if find_spec(package) is None:
            pytest.skip(f"{package} is not installed: scripts/test installs it")
    with server.started(imports.trl, preloaded) as path:
        yield server.client_command(path)
