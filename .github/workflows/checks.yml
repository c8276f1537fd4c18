# Only calls the commands that CONTRIBUTING.md describes.
name: checks

on:
  push:
  pull_request:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-latest
    # The checks install Debian's packages, and use network namespaces and mounts.
    container:
      image: python:3.15-bookworm
      options: --init --privileged --shm-size=8g
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the tests extract the releases from the history
      - run: git config --system --add safe.directory '*'
      - uses: actions/setup-node@v7
        with:
          node-version: "26"
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - if: github.event_name == 'push' || github.event_name == 'pull_request'
        run: .ci/run
      - if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
        run: make matrix

  macos:
    runs-on: macos-latest
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: make test

  windows:
    runs-on: windows-latest
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: python -m pip install --no-deps --require-hashes -r requirements/windows.txt
      - run: python -m pip install --no-deps .
      # The other folders need forks, signals or several processes on one directory.
      - run: python -m pytest -m "not stress" --replay=0 tests/system/windows tests/testing tests/contract
