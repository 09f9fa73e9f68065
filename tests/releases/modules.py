#!/usr/bin/env python3
"""Adds the modules that only store.py needs to BUILT/modules. BUILT has the release's `telegraft`.

    stamps.wasm   imports WASI
    branch.wasm   the poll module with the release's library, and with the named migration `massage`
    merged.wasm   the same, with the migration `yoga` of another branch before that one
"""

import argparse
import shutil
import subprocess
import tempfile
from pathlib import Path

from hosts import Program, ensure

# The end of the migrations in a new project.
LIST_END = "\n])];"
MIGRATIONS = {"branch": ["massage"], "merged": ["yoga", "massage"]}


def compile_wasi_module(modules: Path) -> None:
    target = ["--edition=2024", "--target=wasm32-unknown-unknown", "--crate-type=cdylib"]
    small = ["-Copt-level=s", "-Cstrip=symbols", "-Clink-arg=-zstack-size=65536"]
    command = ["rustc", *target, *small, "stamps.rs", "-o", str(modules / "stamps.wasm")]
    subprocess.run(command, cwd=Path(__file__).parent, check=True)


def named_migration(name: str) -> str:
    """The Rust source of a migration that fails if it runs twice."""
    return f'Migration::new(&["CREATE TABLE {name} (guest TEXT)"]).named("{name}")'


def build_branches(program: Program, modules: Path) -> None:
    program.run("module", "new", "poll", "--language", "rust")
    source = program.folder / "poll/src/lib.rs"
    original = source.read_text()
    ensure(original.count(LIST_END) == 1, f"a new project's migrations do not end with {LIST_END!r}")
    for module, names in MIGRATIONS.items():
        source.write_text(original.replace(LIST_END, f"\n]), {', '.join(map(named_migration, names))}];"))
        program.run("module", "build", "poll")
        shutil.copy(program.folder / "poll/poll.wasm", modules / f"{module}.wasm")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("built", type=Path, metavar="BUILT")
    built = parser.parse_args().built.absolute()
    compile_wasi_module(built / "modules")
    with tempfile.TemporaryDirectory() as folder:
        build_branches(Program(built / "telegraft", Path(folder)), built / "modules")


if __name__ == "__main__":
    main()
