import pytest


@pytest.fixture(params=["cpu", pytest.param("gpu", marks=pytest.mark.gpu)])
def device(request):
    """The CPU, and the machine's GPU: CUDA, ROCm or MPS."""
    torch = pytest.importorskip("torch")
    if request.param == "cpu":
        return torch.device("cpu")
    if not torch.cuda.is_available() and not torch.backends.mps.is_available():
        pytest.skip("no GPU")
    return torch.device("cuda" if torch.cuda.is_available() else "mps", 0)
