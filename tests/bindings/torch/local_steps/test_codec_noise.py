"""The default codec on a small model that converges. The task is that of the accelerate guide."""

import copy

import pytest
import torch
from torch.nn.functional import mse_loss

from kvstore.bindings.torch import LocalSteps
from kvstore.local_steps.rounds.bits import bits_for

pytestmark = pytest.mark.slow
DATA = 3 * torch.randn(4096, 64, generator=torch.Generator().manual_seed(0))


@pytest.fixture
def final_loss(make_job):
    torch.manual_seed(0)
    initial = torch.nn.Linear(64, 64)

    def run(exchange=0, parameters=64 * 65, **settings):
        def train(store):
            model = copy.deepcopy(initial)
            optimizer = torch.optim.AdamW(model.parameters(), lr=0.03)
            local = LocalSteps(model, optimizer=optimizer, kvstore=store, **settings)
            for inputs in local.share_data(torch.utils.data.DataLoader(DATA, batch_size=32), epochs=1):
                mse_loss(model(inputs), inputs).backward()
                optimizer.step()
                optimizer.zero_grad()
                local.step()
            local.finish()
            return mse_loss(model(DATA), DATA).item()

        timings = {"step": 1, "exchange": exchange, "parameters": parameters}
        (loss,) = set(make_job(2, 1, timings=timings).parallel(train))
        return loss

    return run


@pytest.mark.parametrize(
    "settings",
    [{"sync_every": length, "delay": length // 3} for length in (3, 9, 24, 48, 100)]
    + [{"sync_every": "auto", "exchange": steps} for steps in (1, 2, 6, 30)],
    ids=str,
)
@pytest.mark.costly
def test_little_noise_stays_in_the_result(final_loss, settings):
    assert final_loss(**settings) <= 1.5 * final_loss(**settings, compression_params=None)


@pytest.mark.parametrize(
    ("settings", "bits"), [({"sync_every": 2}, 4), ({"sync_every": 24, "parameters": 10**7}, 2)], ids=str
)
@pytest.mark.costly
def test_a_small_model_gets_four_bits_both_ways_and_a_chosen_codec_keeps_its_own(final_loss, settings, bits):
    chosen = {2: {"type": "auto", "bits": 2}, 4: {"type": "auto", "bits": 4}}
    losses = {final_loss(**settings, compression_params=params): number for number, params in chosen.items()}
    assert len(losses) == 2 and losses[final_loss(**settings)] == bits


@pytest.mark.parametrize(
    ("parameters", "workers", "bits"),
    [(10**6, 2, 4), (2 * 10**6, 2, None), (10**5, 8, 4), (10**6, 8, None), (1, 1, None)],
)
def test_more_bits_need_a_link_that_hides_them(parameters, workers, bits):
    assert bits_for(parameters, workers) == bits
