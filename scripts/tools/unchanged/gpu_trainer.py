"""Runs notebook.py on a CPU with the Trainer of Unsloth's GPU backend: its generated SFTTrainer and rewritten loop.

The model is a plain one of transformers and PEFT, because Unsloth's kernels need a GPU.
"""

import os
import runpy
from typing import Any

os.environ["UNSLOTH_ALLOW_CPU"] = "1"  # imports the GPU backend, but leaves out the patches below

import unsloth

# isort: split
import peft
import trl
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig, Trainer
from unsloth.models import _utils, rl
from unsloth_zoo.compiler import unsloth_compile_transformers


class PlainModel:
    @staticmethod
    def from_pretrained(name: str, max_seq_length: int, load_in_4bit: bool) -> tuple[Any, Any]:
        quantization = BitsAndBytesConfig(load_in_4bit=load_in_4bit, bnb_4bit_quant_type="nf4")
        model = AutoModelForCausalLM.from_pretrained(name, quantization_config=quantization)
        model.max_seq_length = max_seq_length
        return model, AutoTokenizer.from_pretrained(name)

    @staticmethod
    def get_peft_model(model: Any, use_gradient_checkpointing: str, random_state: int, **lora: Any) -> Any:
        model.enable_input_require_grads()
        return peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", **lora))


rl._patch_trl_rl_trainers("sft_trainer")
unsloth.trainer._patch_trl_trainer()
_utils.patch_gradient_accumulation_fix(Trainer)
unsloth_compile_transformers("qwen2")  # it rewrites the loop, and the layers of a model that is not ours
assert trl.SFTTrainer.__name__ == "UnslothSFTTrainer"
assert Trainer._inner_training_loop.__name__ == "_fast_inner_training_loop"

unsloth.FastLanguageModel = PlainModel
runpy.run_path("notebook.py")
