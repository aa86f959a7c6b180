"""LoRA: the Trainer fine-tunes a pretrained language model on Python's manual, and only the adapters are sent.

torchrun --nproc-per-node 2 scripts/examples/lora.py [STEPS] [MODEL]

The callback replaces DDP's all-reduce in every step by local steps (DiLoCo), whose rounds run in the background.

`pip install '.[huggingface]'` in a clone installs what it needs. The model, distilgpt2, is downloaded once (350 MB);
MODEL may be another one, or a folder.
"""

import sys
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

from kvstore.bindings.huggingface import LocalStepsCallback

LENGTH = 64  # tokens of a sequence

steps = int(sys.argv[1]) if len(sys.argv) > 1 else 20
name = sys.argv[2] if len(sys.argv) > 2 else "distilbert/distilgpt2"

tokenizer = AutoTokenizer.from_pretrained(name)
tokens = torch.tensor(tokenizer("\n".join(topics.values()), verbose=False).input_ids)
sequences = tokens[: len(tokens) // LENGTH * LENGTH].view(-1, LENGTH)
data = [{"input_ids": sequence, "labels": sequence} for sequence in sequences]

model = AutoModelForCausalLM.from_pretrained(name)
model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))
args = TrainingArguments(
    output_dir="out", save_strategy="no", report_to="none", disable_tqdm=True, use_cpu=not torch.cuda.is_available(),
    max_steps=steps, logging_steps=10, per_device_train_batch_size=4, learning_rate=0.002,
)  # fmt: skip
trainer = Trainer(model, args, train_dataset=data[:-32], eval_dataset=data[-32:])
LocalStepsCallback(sync_every="auto").attach(trainer)

before = trainer.evaluate()["eval_loss"]
trainer.train()
after = trainer.evaluate()["eval_loss"]
if trainer.is_world_process_zero():
    print(f"loss {before:.3f} before, {after:.3f} after {steps} steps")
    sent = sum(log.get("gradkv/sent_bytes", 0) for log in trainer.state.log_history)
    print(f"sent {sent / 1e6:.2f} MB of a model of {model.get_memory_footprint() / 1e6:.0f} MB")
trainer.accelerator.end_training()
