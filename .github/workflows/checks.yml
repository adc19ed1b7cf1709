# Runs the jobs of .ci/run that need no special machine. The others need root on Debian.
# This file is validated against its schema, but it has not run on GitHub yet.
name: Checks

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  job:
    name: ${{ matrix.job }}
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        job: [check, test, python-3-15, newcomer]
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The tests of compatibility run earlier releases.
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/run ${{ matrix.job }}
      - uses: actions/upload-artifact@v7
        if: ${{ !cancelled() }}
        with:
          name: ${{ matrix.job }}
          path: .reports/*.xml
          include-hidden-files: true
