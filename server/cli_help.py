"""A command whose `--help` lists its options under headings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import click


class GroupedCommand(click.Command):
    """A click command whose help lists its options under headings.

    `groups` maps each heading to the long names of its options, in display order. All remaining options are listed
    under "Other options".
    """

    def __init__(self, *args: Any, groups: Mapping[str, Sequence[str]], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.groups = groups

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the help's options in one section per heading. Arguments and hidden options are omitted."""
        # Collect each option's row of the help, by the option's longest name.
        records = {}
        for parameter in self.get_params(ctx):
            record = parameter.get_help_record(ctx)
            if record is not None and isinstance(parameter, click.Option):
                records[max(parameter.opts, key=len)] = record

        # Each heading takes its rows out of `records`, which leaves the other options.
        sections = {heading: [records.pop(name) for name in names] for heading, names in self.groups.items()}
        sections["Other options"] = list(records.values())

        for heading, rows in sections.items():
            with formatter.section(heading):
                formatter.write_dl(rows)
