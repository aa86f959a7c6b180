"""What outlives a job: `save` and `load`, snapshots, and jobs that go on from one."""
