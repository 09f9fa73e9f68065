# Tests the newest Wasmtime and SQLite each week, because they change while the repository does not.
name: Newest engines

on:
  schedule:
    # Not at a full hour, when GitHub delays or drops scheduled runs.
    - cron: "41 3 * * 2"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  engines:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Make room for the build
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # The paths and the key of ci.yml. This job runs code that nobody has reviewed yet, so it saves nothing.
      - name: Restore the crates' sources, the compiled RocksDB, and the tools that `make` installs
        uses: actions/cache/restore@v6
        with:
          path: |
            ~/.cargo/registry/index
            ~/.cargo/registry/cache
            ~/.cache/telegraft/rocksdb
            ~/.cache/telegraft/tools
          key: test-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'Makefile', 'tools/setup', 'host/log/rocksdb-sys/**') }}
          restore-keys: test-${{ runner.arch }}-
      - run: make engines-check
