"""Fine-tunes an embedding model on pairs.jsonl, with batches that have no duplicates. It does not mention gradkv."""

import sys

from datasets import load_dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

model = SentenceTransformer(sys.argv[1])
arguments = SentenceTransformerTrainingArguments(
    "out", num_train_epochs=2, per_device_train_batch_size=2, batch_sampler="no_duplicates", report_to="none"
)
pairs = load_dataset("json", data_files="pairs.jsonl", split="train")
SentenceTransformerTrainer(model, arguments, pairs, loss=MultipleNegativesRankingLoss(model)).train()
model.save_pretrained("out")
