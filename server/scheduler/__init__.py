"""Who is in a job with servers: ranks, heartbeats, barriers, agreements."""
