"""A command whose `--help` lists its options under headings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import click


class GroupedCommand(click.Command):
    """`groups` has the long names of options by heading, in the order of display. The rest follow as other options."""

    def __init__(self, *args: Any, groups: Mapping[str, Sequence[str]], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.groups = groups

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        records = {}
        for parameter in self.get_params(ctx):
            record = parameter.get_help_record(ctx)
            if record is not None:
                records[max(parameter.opts, key=len)] = record
        sections = {heading: [records.pop(name) for name in names] for heading, names in self.groups.items()}
        sections["Other options"] = list(records.values())
        for heading, rows in sections.items():
            with formatter.section(heading):
                formatter.write_dl(rows)
