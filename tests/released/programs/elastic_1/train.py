from pathlib import Path

import torch
from kvstore.bindings.huggingface import LocalStepsCallback
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

name = "EleutherAI/pythia-14m"
tokens = AutoTokenizer.from_pretrained(name)(Path("book.txt").read_text(encoding="utf-8")).input_ids
data = [{"input_ids": row, "labels": row} for row in torch.tensor(tokens).unfold(0, 64, 64)]
model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
args = TrainingArguments(
    "out", num_train_epochs=1, logging_steps=20, save_strategy="no", use_cpu=not torch.cuda.is_available()
)
trainer = Trainer(model, args, train_dataset=data)
LocalStepsCallback(sync_every="auto", share_data=True).attach(trainer)
trainer.train()
trainer.save_model("finetuned")
