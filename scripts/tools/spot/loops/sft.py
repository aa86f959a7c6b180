"""TRL's SFTTrainer with LoRA, on data that is tokenized already."""

from datasets import Dataset
from peft import LoraConfig
from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

from kvstore.bindings.huggingface import LocalStepsCallback  # added
from scripts.tools.spot import task

words = Tokenizer(models.WordLevel({str(token): token for token in range(task.VOCABULARY)}, "0"))
arguments = SFTConfig(
    "out",
    num_train_epochs=task.EPOCHS,
    per_device_train_batch_size=task.BATCH_SIZE,
    learning_rate=task.LEARNING_RATE,
    gradient_checkpointing=False,
    bf16=False,
    use_cpu=True,
    disable_tqdm=True,
)
trainer = SFTTrainer(
    task.make_model(),
    args=arguments,
    train_dataset=Dataset.from_list([{"input_ids": row["input_ids"].tolist()} for row in task.make_dataset()]),
    processing_class=PreTrainedTokenizerFast(tokenizer_object=words, eos_token="2", pad_token="0"),
    peft_config=LoraConfig(r=8, target_modules="all-linear", task_type="CAUSAL_LM"),
)
callback = LocalStepsCallback(share_data=True, **task.SETTINGS)  # added
callback.attach(trainer)  # added
trainer.train()
trainer.save_model(task.OUTPUT)
