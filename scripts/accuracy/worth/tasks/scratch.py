"""A Llama of one million parameters, trained from scratch on the Bible's words."""

from __future__ import annotations

from scripts.accuracy.language import language_task
from scripts.accuracy.worth.task import Task, split


def load() -> Task:
    language = language_task("scratch")
    samples = [{"input_ids": row, "labels": row} for row in language.train]
    return Task(language.make(), *split(samples, training=7200, held_out=256), language.rate, language.batch)
