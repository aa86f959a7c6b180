"""The scheduler, which tracks the members of a job: ranks, heartbeats, barriers and all-gathers."""
