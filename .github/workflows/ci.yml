# Runs .ci/run for each change. For a tag, or on request, it also makes and checks the files of a release, and attaches
# them to the run. It publishes nothing.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      CHROMIUM: google-chrome
    steps:
      - uses: actions/checkout@v5
        with:
          # The checks of compatibility read earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - name: Make room for the build
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Keep the crates' sources, the compiled RocksDB, and the tools that `make` installs
        uses: actions/cache@v4
        with:
          # The build folder is left out, because all caches of a repository share 10 GB.
          path: |
            ~/.cargo/registry/index
            ~/.cargo/registry/cache
            ~/.cache/telegraft/rocksdb
            ~/.cache/telegraft/tools
          key: test-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'Makefile', 'tools/setup', 'host/log/rocksdb-sys/**') }}
          restore-keys: test-${{ runner.arch }}-
      - run: .ci/run

  dist:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      # Without a cache, so that a release contains nothing that another run has built.
      - run: make dist dist-check
      - uses: actions/upload-artifact@v4
        with:
          name: telegraft-${{ runner.arch }}
          path: target/package
          if-no-files-found: error
