# The binding uses private members of transformers, whose version has no upper bound.
# This is the only run that ignores .ci/constraints.txt.
name: Newest transformers

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  stage:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        id: python
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2 # .ci/run installs SeaweedFS, rclone and a current OpenSSH with it
        with:
          init-shell: none
      # As root, because the tests create network namespaces.
      - run: sudo env CI=true PATH="$PATH" PYTHON="$PYTHON" .ci/run newest-transformers
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: durations
          path: .ci/durations/
          include-hidden-files: true # the folder's name begins with a dot
