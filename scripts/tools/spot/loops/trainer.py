"""Hugging Face's Trainer, which also writes checkpoints of its own."""

from transformers import Trainer, TrainingArguments

from kvstore.bindings.huggingface import LocalStepsCallback  # added
from scripts.tools.spot import task

arguments = TrainingArguments(
    "out",
    num_train_epochs=task.EPOCHS,
    per_device_train_batch_size=task.BATCH_SIZE,
    learning_rate=task.LEARNING_RATE,
    save_steps=50,
    save_total_limit=2,
    use_cpu=True,
    disable_tqdm=True,
)
trainer = Trainer(task.make_model(), arguments, train_dataset=task.make_dataset())
callback = LocalStepsCallback(share_data=True, **task.SETTINGS)  # added
callback.attach(trainer)  # added
trainer.train()
trainer.save_model(task.OUTPUT)
