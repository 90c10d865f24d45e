# Runs the commands that docs/testing.md describes. The gate of a release, `.ci/run release`, is not run here.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # What a contributor runs, without root.
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests take earlier releases from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: ops/locks/*.txt
      - run: make check PYTHON=python
      - run: make test PYTHON=python

  # The gate of every change. It needs Debian and root, and its tests create network and mount namespaces.
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: debian:bookworm
      options: --privileged --init
    steps:
      - name: Install what the checkout and the gate need
        run: |
          apt-get update
          apt-get install --yes build-essential ca-certificates git python3-dev python3-venv
          git config --system --add safe.directory '*'
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: .ci/run
