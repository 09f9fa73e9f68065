# Checks the dependencies each day, because an advisory can appear while the repository does not change.
name: Audit

on:
  schedule:
    # Not at a full hour, when GitHub delays or drops scheduled runs.
    - cron: "17 4 * * *"
  pull_request:
    paths: [Cargo.lock, deny.toml]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: make audit
