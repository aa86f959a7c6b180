name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        id: python
        with:
          python-version: | # the last one is the default
            3.14
            3.11
      # As root, because the tests create network namespaces and start daemons.
      - run: sudo env PATH="$PATH" PYTHON="$PYTHON" .ci/run
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}
