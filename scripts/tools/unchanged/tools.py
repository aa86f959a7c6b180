"""The tools, as their users would run them. Each trains for two epochs on numbered records, and saves to `out`."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
RECORDS, EPOCHS = 256, 2
PYTHIA, MINILM = "EleutherAI/pythia-14m", "sentence-transformers/all-MiniLM-L6-v2"


@dataclass(frozen=True)
class Tool:
    """Each machine runs `prepare` first. `load` is a command that opens the result, and `weights` matches its file."""

    packages: tuple[str, ...]
    files: Mapping[str, str]
    train: str
    load: str
    prepare: str = "true"
    weights: str = "adapter_model.safetensors"
    overrides: tuple[str, ...] = ()
    """Requirements that replace the tool's own, where those have no build for this Python."""
    variables: Mapping[str, str] = field(default_factory=dict)
    is_quantized: bool = False
    """Whether it must train a 4-bit model with an 8-bit optimizer. On a CPU, tools may fall back to full precision."""


def _scripts(*names: str) -> dict[str, str]:
    return {name: Path(__file__).with_name(name).read_text() for name in names}


def _jsonl(rows: Iterable[Mapping[str, str]]) -> str:
    return "".join(f"{json.dumps(row)}\n" for row in rows)


def _yaml(**settings: object) -> str:
    return "".join(f"{name}: {json.dumps(value)}\n" for name, value in settings.items())


_PAIRS = [(f"What follows record {number}?", f" It is {number + 1}.") for number in range(RECORDS)]
_TRAINER = {
    "model_name_or_path": PYTHIA,
    "output_dir": "out",
    "num_train_epochs": EPOCHS,
    "per_device_train_batch_size": 2,
    "learning_rate": 0.001,
    "bf16": False,
    "gradient_checkpointing": False,
    "report_to": "none",
}
_LOAD_ADAPTER = """python -c 'import peft; peft.AutoPeftModelForCausalLM.from_pretrained("out")'"""
_SAVE_AS_FLOAT32 = f"""
from transformers import AutoModelForCausalLM, AutoTokenizer
AutoModelForCausalLM.from_pretrained("{PYTHIA}", dtype="float32").save_pretrained("base")
AutoTokenizer.from_pretrained("{PYTHIA}").save_pretrained("base")
"""
_EQUAL_SPEEDS = {"KVSTORE_TIMINGS": '{"step": 1, "exchange": 1}'}
"""A first step that loads kernels would make the joiner a straggler for most of its few rounds."""
_QLORA_ON_CPU = dict.fromkeys(("UNSLOTH_CPU_LOAD_IN_4BIT", "UNSLOTH_CPU_8BIT_OPTIMIZER", "TORCHDYNAMO_DISABLE"), "1")
_UNSLOTH_ITSELF = ("unsloth==2026.10.9", "unsloth_zoo==2026.12.13", "torch==2.13.0")
_UNSLOTH = Tool(
    packages=_UNSLOTH_ITSELF,
    files={
        **_scripts("tiny_llama.py", "notebook.py", "gpu_trainer.py"),
        "train.jsonl": _jsonl({"text": question + answer} for question, answer in _PAIRS),
    },
    prepare="python tiny_llama.py",
    train="python notebook.py",
    load="""python -c 'import unsloth; unsloth.FastLanguageModel.from_pretrained("out", load_in_4bit=True)'""",
    variables=_QLORA_ON_CPU | _EQUAL_SPEEDS,
    is_quantized=True,
)
_UNSLOTH_PINNED = replace(_UNSLOTH, packages=(*_UNSLOTH_ITSELF, "transformers==4.56.2", "trl==0.22.2"))
"""Most of its notebooks pin such versions."""

TOOLS = {
    "unsloth": _UNSLOTH,
    "unsloth-pinned": _UNSLOTH_PINNED,
    "unsloth-gpu-trainer": replace(_UNSLOTH, train="python gpu_trainer.py"),
    "unsloth-pinned-gpu-trainer": replace(_UNSLOTH_PINNED, train="python gpu_trainer.py"),
    "trl-sft": Tool(
        packages=("trl[peft]==1.20.0",),
        files={
            "sft.yaml": (ROOT / "scripts/examples/sft.yaml").read_text(),
            "train.txt": "".join(f"{question}{answer}\n" for question, answer in _PAIRS),
        },
        # Packing of this kind would cut the records' numbers apart.
        train=f"trl sft --config sft.yaml --model_name_or_path {PYTHIA} --packing false",
        load=_LOAD_ADAPTER,
    ),
    "trl-dpo": Tool(
        packages=("trl[peft]==1.20.0",),
        files={
            "dpo.yaml": _yaml(**_TRAINER, use_peft=True, datasets=[{"path": "json", "data_files": "train.jsonl"}]),
            "train.jsonl": _jsonl({"prompt": prompt, "chosen": good, "rejected": " No."} for prompt, good in _PAIRS),
        },
        train="trl dpo --config dpo.yaml",
        load=_LOAD_ADAPTER,
    ),
    "llama-factory": Tool(
        packages=("llamafactory==0.9.5", "torch==2.9.1", "torchvision==0.24.1", "torchaudio==2.9.*"),
        files={
            "sft.yaml": _yaml(
                **_TRAINER | {"model_name_or_path": "base"},
                stage="sft",
                do_train=True,
                finetuning_type="lora",
                template="default",
                dataset="records",
                dataset_dir=".",
                gradient_accumulation_steps=1,
                save_steps=25,  # it resumes from these checkpoints unasked
            ),
            "export.yaml": _yaml(
                model_name_or_path="base", adapter_name_or_path="out", template="default", export_dir="merged"
            ),
            "dataset_info.json": json.dumps({"records": {"file_name": "train.jsonl"}}),
            "train.jsonl": _jsonl({"instruction": text, "input": "", "output": answer} for text, answer in _PAIRS),
        },
        prepare=f"python -c '{_SAVE_AS_FLOAT32}'",  # it trains in the stored dtype, and float16 is slow on a CPU
        train="llamafactory-cli train sft.yaml",
        load="llamafactory-cli export export.yaml",
    ),
    "ms-swift": Tool(
        packages=("ms-swift==4.6.0", "torch==2.13.0"),  # it needs torch.jit.script, which later releases drop
        files={"train.jsonl": _jsonl({"query": question, "response": answer} for question, answer in _PAIRS)},
        train=(
            f"swift sft --model {PYTHIA} --use_hf true --template default --dataset train.jsonl --torch_dtype float32 "
            f"--num_train_epochs {EPOCHS} --per_device_train_batch_size 2 --gradient_accumulation_steps 1 "
            "--output_dir out --add_version false --save_total_limit 1 --report_to none "
            "--gradient_checkpointing false --dataloader_num_workers 0"
        ),
        load="sh -c 'swift export --adapters out/checkpoint-* --use_hf true --merge_lora true'",
        weights="checkpoint-*/adapter_model.safetensors",
    ),
    "sentence-transformers": Tool(
        packages=("sentence-transformers[train]==6.3.0",),
        files={
            **_scripts("embed.py"),
            "pairs.jsonl": _jsonl({"anchor": question, "positive": answer} for question, answer in _PAIRS),
        },
        train=f"python embed.py {MINILM}",
        load="""python -c 'import sentence_transformers as st; st.SentenceTransformer("out").encode("a")'""",
        weights="model.safetensors",
    ),
    "axolotl": Tool(
        packages=("axolotl==0.21.0",),
        overrides=("zstandard>=0.25",),
        files={
            "lora.yaml": _yaml(
                base_model=PYTHIA,
                datasets=[{"path": "train.jsonl", "ds_type": "json", "type": "completion"}],
                output_dir="out",
                num_epochs=EPOCHS,
                sample_packing=True,
                sequence_len=24,
                micro_batch_size=1,
                gradient_accumulation_steps=1,
                learning_rate=0.001,
                optimizer="adamw_torch",
                adapter="lora",
                lora_r=8,
                lora_alpha=16,
                lora_target_modules=["query_key_value"],
                lora_qkv_kernel=False,  # these kernels need a GPU
                lora_o_kernel=False,
                lora_mlp_kernel=False,
                special_tokens={"pad_token": "<|padding|>"},
                attn_implementation="sdpa",
                bf16=False,
                fp16=False,
                dataset_num_proc=1,
            ),
            "train.jsonl": _jsonl({"text": question + answer} for question, answer in _PAIRS),
        },
        train="axolotl train lora.yaml",
        load="axolotl merge-lora lora.yaml",
    ),
}
TOOLS["trl-qlora"] = replace(
    TOOLS["trl-sft"],
    packages=("trl[peft]==1.21.0", "bitsandbytes==0.51.0"),
    train=f"{TOOLS['trl-sft'].train} --load_in_4bit --optim adamw_8bit",
    variables=_EQUAL_SPEEDS,
    is_quantized=True,
)
