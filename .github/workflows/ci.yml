name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  stage:
    strategy:
      fail-fast: false
      matrix:
        stage: [gate, slow-torch, slow-frameworks, slow-scripts, slow-rest, real-clock, cuda, wheel] # .ci/run --list
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        id: python
        with:
          python-version: | # the last one is the default
            3.15
            3.14
      - uses: mamba-org/setup-micromamba@v2 # .ci/run installs SeaweedFS, rclone and a current OpenSSH with it
        with:
          init-shell: none
      # As root, because the tests create network namespaces and start daemons.
      - run: sudo env CI=true PATH="$PATH" PYTHON="$PYTHON" .ci/run "$STAGE"
        env:
          STAGE: ${{ matrix.stage }}
          PYTHON: ${{ steps.python.outputs.python-path }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: durations-${{ matrix.stage }}
          path: .ci/durations/
          include-hidden-files: true # the folder's name begins with a dot
