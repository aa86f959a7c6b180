"""Tiny models of many kinds, each with its inputs and the library's call that loads it."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple
from unittest import mock

import peft
import tokenizers
import torch
import transformers
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import apply_activation_checkpointing

SIZES = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_hidden_layers": 1}
TEXT = SIZES | {"vocab_size": 32, "num_key_value_heads": 2, "use_cache": False}
VISION = SIZES | {"image_size": 8, "patch_size": 4}
CausalLM, ImageClassifier = transformers.AutoModelForCausalLM, transformers.AutoModelForImageClassification


def text(step):
    tokens = (torch.arange(8)[None] + step) % 30
    return {"input_ids": tokens, "labels": tokens}


def images(step):
    pixels = torch.rand(4, 3, 8, 8, generator=torch.Generator().manual_seed(step))
    return {"pixel_values": pixels + 3, "labels": torch.tensor([0, 1, 0, 1])}


def captions(step):
    tokens = torch.cat([torch.full((1, 4), 31), text(step)["input_ids"]], 1)
    return {"input_ids": tokens, "labels": tokens, "pixel_values": images(step)["pixel_values"][:1]}


class Case(NamedTuple):
    model: torch.nn.Module
    load: Callable
    batch: Callable = text


def chat_tokenizer():
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(number): number for number in range(32)}, "0"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0")
    tokenizer.model_input_names = ["input_ids", "attention_mask"]
    tokenizer.add_tokens(["<turn>"], special_tokens=True)
    tokenizer.chat_template = "{% for message in messages %}<turn>{{ message.content }}{% endfor %}"
    return tokenizer


def whole(folder, kind="llama", auto=CausalLM, batch=text, sizes=TEXT, dtype=torch.float32, **settings):
    torch.manual_seed(0)
    model = auto.from_config(transformers.AutoConfig.for_model(kind, **sizes | settings)).to(dtype)
    with mock.patch("torch.distributed.is_initialized", return_value=False):  # or else only rank 0 would write
        model.save_pretrained(folder)
    load = partial(auto.from_pretrained, dtype="auto")
    return Case(load(folder), load, batch)


def resnet(folder):
    return whole(folder, "resnet", ImageClassifier, images, {"embedding_size": 4, "hidden_sizes": [8], "depths": [1]})


def resized(folder, **settings):
    case = whole(folder, **settings)
    case.model.resize_token_embeddings(40, mean_resizing=False)
    return case


def frozen_head(folder):
    case = whole(folder)
    case.model.lm_head.requires_grad_(False)
    return case


def remote_code(folder):
    whole(folder, auto_map={"AutoModelForCausalLM": "own.Own"})
    (folder / "own.py").write_text("from transformers import LlamaForCausalLM\n\nclass Own(LlamaForCausalLM): ...\n")
    load = partial(CausalLM.from_pretrained, trust_remote_code=True)
    return Case(load(folder), load)


def adapter(folder, method="LORA", base=whole, **settings):
    case = base(folder)
    config = peft.get_peft_config({"peft_type": method, "task_type": "CAUSAL_LM"} | settings)

    def load(path):
        model = base(folder).model
        if base is resized:  # another process would draw other rows
            model.get_output_embeddings().weight.data[32:] = 0
        return peft.PeftModel.from_pretrained(model, path, is_trainable=method == "ADALORA")  # for its loss

    return Case(peft.get_peft_model(case.model, config), load, case.batch)


def without_task(folder):
    return adapter(folder, task_type=None)._replace(load=peft.AutoPeftModel.from_pretrained)


def added_adapter(folder):
    case = whole(folder)
    case.model.add_adapter(peft.LoraConfig())
    return case


def named_adapter(folder):
    case = adapter(folder)
    case.model.add_adapter("second", peft.LoraConfig(task_type="CAUSAL_LM"))
    case.model.set_adapter("second")
    return case._replace(load=lambda path: case.load(path / "second"))


def activation_checkpointing(folder):
    case = adapter(folder)
    apply_activation_checkpointing(case.model, check_fn=lambda module: type(module).__name__.endswith("DecoderLayer"))
    return case


def method(name, **settings):
    return partial(adapter, method=name, **settings)


tied = partial(whole, tie_word_embeddings=True)
QUERIES = {"target_modules": ["q_proj"]}
T5 = {"vocab_size": 32, "d_model": 16, "d_kv": 8, "d_ff": 32, "num_layers": 1, "decoder_start_token_id": 0}
LLAVA = {"text_config": TEXT, "vision_config": VISION, "image_token_index": 31, "vision_feature_layer": -1}
CASES = {
    "tied bfloat16": partial(tied, dtype=torch.bfloat16),
    "gpt_neox": partial(whole, kind="gpt_neox"),
    "experts": partial(whole, kind="mixtral"),
    "t5": partial(whole, kind="t5", auto=transformers.AutoModelForSeq2SeqLM, sizes=T5),
    "llava": partial(whole, kind="llava", auto=transformers.AutoModelForImageTextToText, batch=captions, sizes=LLAVA),
    "vit": partial(whole, kind="vit", auto=ImageClassifier, batch=images, sizes=VISION),
    "BatchNorm": resnet,
    "resized and tied": partial(resized, tie_word_embeddings=True),
    "frozen head": frozen_head,
    "remote code": remote_code,
    "LoRA": adapter,
    "LoRA, resized": partial(adapter, base=resized),
    "LoRA, tied head": partial(adapter, base=tied, modules_to_save=["embed_tokens"], ensure_weight_tying=True),
    "LoRA, BatchNorm": partial(
        adapter, base=resnet, task_type=None, target_modules=["convolution"], modules_to_save=["normalization"]
    ),
    "LoRA, token rows": partial(adapter, trainable_token_indices=[1, 2]),
    "LoRA, no task": without_task,
    "LoRA, add_adapter": added_adapter,
    "LoRA, named": named_adapter,
    "LoRA, activation checkpointing": activation_checkpointing,
    "DoRA": partial(adapter, use_dora=True, modules_to_save=["lm_head"]),
    "AdaLoRA": method("ADALORA", total_step=8),
    "VBLoRA": method("VBLORA", vector_length=4, num_vectors=8),
    "OFT": method("OFT", oft_block_size=4, **QUERIES),
    "FourierFT": method("FOURIERFT", n_frequency=16),
    **{name: method(name) for name in ("IA3", "LN_TUNING", "VERA")},
    **{name: method(name, **QUERIES) for name in ("LOHA", "LOKR", "HRA")},
    **{name: method(name, num_virtual_tokens=2) for name in ("PROMPT_TUNING", "PREFIX_TUNING")},
    "P_TUNING": method("P_TUNING", num_virtual_tokens=2, encoder_hidden_size=8),
}
