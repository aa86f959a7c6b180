# torchrun --nproc-per-node 2 train.py
import torch
from kvstore.bindings.huggingface import CompressionCallback  # added
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_embd=64, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0))
data = [{"input_ids": row, "labels": row} for row in torch.arange(64).unfold(0, 8, 1)]  # learn to count
args = TrainingArguments("out", max_steps=45, learning_rate=0.01, use_cpu=not torch.cuda.is_available())
trainer = Trainer(model, args, train_dataset=data)
CompressionCallback().attach(trainer)  # added
trainer.train()
print(f"final loss {trainer.evaluate(data)['eval_loss']:.3f}")
