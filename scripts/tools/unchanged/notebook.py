"""QLoRA on train.jsonl, with the calls and the settings of a typical Unsloth notebook. It does not mention gradkv."""

from unsloth import FastLanguageModel  # it patches the other libraries, so it comes first

# isort: split
from datasets import load_dataset
from trl import SFTConfig, SFTTrainer

LAYERS = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]

model, tokenizer = FastLanguageModel.from_pretrained("base", max_seq_length=64, load_in_4bit=True)
model = FastLanguageModel.get_peft_model(
    model, r=16, lora_alpha=16, target_modules=LAYERS, use_gradient_checkpointing="unsloth", random_state=3407
)
arguments = SFTConfig(
    output_dir="outputs",
    per_device_train_batch_size=1,
    gradient_accumulation_steps=2,
    max_steps=256,
    warmup_steps=5,
    learning_rate=2e-3,
    optim="adamw_8bit",
    logging_steps=1,
    seed=3407,
    report_to="none",
)
records = load_dataset("json", data_files="train.jsonl", split="train")
trainer = SFTTrainer(model=model, tokenizer=tokenizer, train_dataset=records, args=arguments)
trainer.train()
model.save_pretrained("out")
tokenizer.save_pretrained("out")

losses = [row["loss"] for row in trainer.state.log_history if "loss" in row]
assert losses[-1] < losses[0], losses
