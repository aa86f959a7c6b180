"""Monitoring of a running job: metrics for Prometheus, a page, lines on the terminal."""
