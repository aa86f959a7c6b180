"""The size and the times of the fine-tuning job that the small tasks imitate."""

TYPICAL_PARAMETERS = 40_000_000
TYPICAL_STEP_SECONDS = 12.0
TYPICAL_OVERHEAD_SECONDS = 0.3
TYPICAL_LATENCY_SECONDS = 0.8
"""What an exchange across an ocean takes whatever its size: round trips, TCP's slow start and retransmissions."""
