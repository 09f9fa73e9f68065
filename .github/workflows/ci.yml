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
      # In the build folder of .ci/run: those of the hosts, and those of the modules.
      COMPILED_DEPENDENCIES: |
        ~/.cache/telegraft/target/debug/build
        ~/.cache/telegraft/target/guests
    steps:
      - uses: actions/checkout@v7
        with:
          # The checks of compatibility read earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - name: Make room for the build
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Keep the crates' sources, the compiled RocksDB, and the tools that `make` installs
        uses: actions/cache@v6
        with:
          path: |
            ~/.cargo/registry/index
            ~/.cargo/registry/cache
            ~/.cache/telegraft/rocksdb
            ~/.cache/telegraft/tools
          key: test-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'Makefile', 'tools/setup', 'host/log/rocksdb-sys/**') }}
          restore-keys: test-${{ runner.arch }}-
      - name: Restore the compiled dependencies
        id: dependencies
        uses: actions/cache/restore@v6
        with:
          path: ${{ env.COMPILED_DEPENDENCIES }}
          # Cargo.toml has the profiles.
          key: compiled-${{ runner.arch }}-${{ hashFiles('rust-toolchain.toml', 'Cargo.toml', 'Cargo.lock') }}
          # Cargo never removes a version that is no longer used. So main starts from nothing, or its cache would only grow.
          restore-keys: ${{ github.ref != 'refs/heads/main' && format('compiled-{0}-', runner.arch) || '' }}
      - run: .ci/run
      # All caches of a repository share 10 GB. So only main saves this one, and all pull requests read it.
      - name: Remove the repository's own crates, which each checkout compiles again
        id: removal
        if: github.ref == 'refs/heads/main' && steps.dependencies.outputs.cache-hit != 'true'
        run: |
          cd ~/.cache/telegraft/target
          find debug/build guests -type d \
            \( -path '*/build/telegraft*' -o -path '*/build/guest-*' -o -path '*/build/librocksdb-sys' \) \
            -prune -exec rm -r {} +
      - name: Save the compiled dependencies
        if: steps.removal.outcome == 'success'
        uses: actions/cache/save@v6
        with:
          path: ${{ env.COMPILED_DEPENDENCIES }}
          key: ${{ steps.dependencies.outputs.cache-primary-key }}

  dist:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      # Without a cache, so that a release contains nothing that another run has built.
      # The profile differs from build to build, so this very program must be shown to give the usual results.
      - run: make dist dist-check optimized-check
      - uses: actions/upload-artifact@v7
        with:
          name: telegraft-${{ runner.arch }}
          path: target/package
          if-no-files-found: error
