"""TRL's trainers, in a job of three processes and in this process."""

from importlib.util import find_spec
from pathlib import Path
from unittest import mock

import pytest

from tests.bindings.frameworks.scenarios import assert_passes, scenarios_of
from tests.launched import run_ranks

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not find_spec("trl"), reason="pip install trl")]

JOB = Path(__file__).with_name("trl_job.py")


@pytest.fixture(autouse=True)
def _offline(monkeypatch):
    """TRL reads CI, also if the hub is imported already."""
    for name in ("HF_HUB_OFFLINE", "HF_HUB_DISABLE_TELEMETRY", "CI"):
        monkeypatch.setenv(name, "1")


@scenarios_of(JOB)
def test_trl(scenario, request, preloaded):
    assert_passes(request, JOB, lambda arguments, folder: run_ranks([*preloaded, *arguments], folder, 3, 600), 3)


@pytest.mark.filterwarnings("ignore")
def test_kto_keeps_its_batches_and_their_order_with_shared_data(make_job, tmp_path):
    """KTO pairs each prompt with the completion of its neighbor in the batch."""
    import transformers
    from datasets import Dataset
    from tokenizers import Tokenizer, models, pre_tokenizers
    from trl import KTOConfig, KTOTrainer

    from kvstore.bindings.huggingface import LocalStepsCallback

    words = ["end", *"abcdefgh"]
    vocabulary = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, "end"))
    vocabulary.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=vocabulary, eos_token="end", pad_token="end")
    sizes = {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1}
    model, reference = (
        transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=9, eos_token_id=0, **sizes)) for _ in range(2)
    )
    arguments = KTOConfig(
        tmp_path, per_device_train_batch_size=3, num_train_epochs=2, use_cpu=True, bf16=False, save_strategy="no",
        gradient_checkpointing=False, disable_tqdm=True, report_to=[],
    )  # fmt: skip
    rows = [{"prompt": word, "completion": f" {word}", "label": word < "e"} for word in words[1:]]
    trainer = KTOTrainer(model, reference, arguments, train_dataset=Dataset.from_list(rows), processing_class=tokenizer)

    def tokens(batch):
        return {name: ids.tolist() for name, ids in batch.items() if name.endswith("input_ids")}

    expected = [tokens(batch) for batch in trainer.get_train_dataloader()]
    assert [len(batch) for batch in expected] == [2, 2, 2], "each has its own completions, and the mismatched ones"
    LocalStepsCallback(2, kvstore=make_job().stores[0], compression_params=None, share_data=True).attach(trainer)
    with mock.patch.object(trainer, "compute_loss", wraps=trainer.compute_loss) as compute_loss:
        trainer.train()
    assert [tokens(call.args[1]) for call in compute_loss.call_args_list] == 2 * expected
