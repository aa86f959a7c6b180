"""Monitoring of a running job: metrics for Prometheus, the dashboard, and progress lines on the terminal."""
