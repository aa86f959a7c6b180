"""Whether PyTorch can have the pretend device. Unlike `pretend`, this module can be imported without PyTorch."""

import pytest


def skip_without_pretend_device() -> None:
    registration = pytest.importorskip("torch.utils.backend_registration")
    if not hasattr(registration, "_setup_privateuseone_for_python_backend"):
        pytest.skip("this version of PyTorch cannot register a device from Python")
