# LoRA on the text in train.txt, for `trl sft --config sft.yaml`. Nothing here is specific to gradkv.
model_name_or_path: HuggingFaceTB/SmolLM2-135M-Instruct
datasets:
  - path: text
    data_files: train.txt
output_dir: out

use_peft: true
learning_rate: 1.0e-3
num_train_epochs: 2
per_device_train_batch_size: 2
max_length: 64
packing: true
packing_strategy: wrapped
bf16: false # so that it also runs on a CPU
report_to: none
