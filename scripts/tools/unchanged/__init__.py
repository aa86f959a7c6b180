"""Runs fine-tuning tools unchanged under `launch --local-steps`, through a join, a pre-emption and a resume.

    .venv/bin/python -m scripts.tools.unchanged DIRECTORY [TOOL ...]

| file | job |
|---|---|
| `tools` | each tool's packages, data, settings and command |
| `scenario` | runs the job, and checks its result |
| `probe/sitecustomize` | records what each machine trains on |
| `embed` | an ordinary script of sentence-transformers |
"""
