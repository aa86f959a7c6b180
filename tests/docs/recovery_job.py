"""The `train.py` of `test_recovery.py`: a Trainer's script that does not mention gradkv.

If its directory has a named pipe `pause-N`, it waits after step N until the test has opened that pipe.
"""

import argparse
import sys
from pathlib import Path

import torch
import transformers


def say(text):
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


class Model(torch.nn.Linear):
    def forward(self, inputs):
        return {"loss": (super().forward(inputs) - inputs).square().mean()}


class Progress(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, model, optimizer, **_):
        rate = optimizer.param_groups[0]["lr"]
        say(f"after step {state.global_step}: rate {rate}, weights {model.weight.sum().item()}")
        if (pipe := Path(f"pause-{state.global_step}")).exists():
            say("pauses")
            pipe.read_text()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--resume_from_checkpoint")
    torch.manual_seed(0)
    model, data = Model(4, 4), [{"inputs": row} for row in torch.randn(400, 4)]
    arguments = transformers.TrainingArguments(
        "out", num_train_epochs=1, per_device_train_batch_size=2, learning_rate=0.01, save_steps=20, use_cpu=True,
        report_to="none", disable_tqdm=True,
    )  # fmt: skip
    trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Progress()])
    trainer.train(parser.parse_args().resume_from_checkpoint)
    say(f"ends with {model.weight.tolist()}")
