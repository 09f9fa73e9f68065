#!/usr/bin/env bash
# Compiles the workspace's test programs without optimization, and everything else as cargo asks. Tests still call the
# optimized libraries and programs. Cargo's profiles cannot say this: a profile for tests would compile every dependency a
# second time. `make` copies this file to .cargo/, and names it in .cargo/config.toml.
#
# Not sh: dash drops variables with a hyphen in their names, such as CARGO_BIN_EXE_telegraft-sim.
for argument; do
  if [ "$argument" = --test ]; then
    exec "$@" -C opt-level=0 -C debug-assertions=off
  fi
done
exec "$@"
