"""A script repeats a past decay after `load_states`. Since 0.8.0 the file has the decayed rate, and gradkv warns."""

import logging.handlers

import torch
from kvstore.bindings.torch import Trainer

warnings = logging.handlers.BufferingHandler(100)
logging.getLogger("kvstore").addHandler(warnings)
for resumes in (False, True):
    model = torch.nn.Linear(1, 1, bias=False)
    trainer = Trainer(model, "sgd", {"learning_rate": 1.0}, kvstore="local")
    if resumes:
        trainer.load_states("states")
    trainer.set_learning_rate(trainer.learning_rate / 2)
    before = model.weight.item()
    model(torch.ones(1, 1)).backward()
    trainer.step(1)
    trainer.save_states("states")
    print(f"rate {trainer.learning_rate:.2f}, update {before - model.weight.item():.2f}")
print(*(record.getMessage() for record in warnings.buffer if record.levelno == logging.WARNING))
