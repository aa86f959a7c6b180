"""Makes the result of a page's program independent of the machine's load."""

STEADY_ROUNDS = """
from kvstore.local_steps.timing.auto_length_rule import LengthRule
LengthRule.decide = lambda rule, current, costs: current._replace(after=12)
"""
"""Goes before a program. `sync_every="auto"` follows measured times, and a short job's loss and traffic follow it."""
