#!/usr/bin/env python3
"""Measures what routine work costs one host with a large machine, after a change of a few rows and of 1% of them at random.

It prints a JSON line for each step. `read_mb` and `written_mb` count the host's system calls, whether or not they reach the disk.
With --deployments, it reports how the disk and the backups grow instead. It also runs the programs of earlier releases.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from healing import Cluster, until
from launcher import Json

STEPS = ("snapshot", "deploy", "dry-run", "migration", "rollback", "disk", "replica", "backup", "restore")
MB = 1_000_000
FEW_ROWS = 5
# The data of one entry while the machine is filled.
BATCH_BYTES = 16 * MB
PATIENCE_SECONDS = 3600
WRITE_PAUSE_SECONDS = 0.02
# After so many deployments, the sizes are reported for the first time.
EARLY_DEPLOYMENTS = 100
# Hosts remove a module that is no longer needed after twice their longest deadline.
SHORT_DEADLINE_SECONDS = 10
# Everything is as fast as it can be, and nothing is given up for its time.
UNHURRIED = {"requests_timeout_max": "1h", "machine_move_rate_max": "10GiB", "snapshots_send_rate_max": "10GiB"}
BACKUPS = {"backups_folder": "backups", "backups_interval": "1s"}


def report(step: str, **figures: object) -> None:
    print(json.dumps({"step": step} | figures), flush=True)


def files_below(folder: Path) -> dict[Path, os.stat_result]:
    """The files in a folder, of which a host may be removing some."""
    found = {}
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):
                found[Path(parent, name)] = Path(parent, name).stat()
    return found


def disk_mb(folder: Path) -> float:
    """Counts neither holes, nor space that is only reserved, nor further names of a file."""
    sizes = {file.st_ino: min(file.st_size, file.st_blocks * 512) for file in files_below(folder).values()}
    return round(sum(sizes.values()) / MB, 2)


def numbers(first: int, last: int) -> str:
    return f"WITH RECURSIVE n(i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM n WHERE i < {last})"


def constant(letters: bytes) -> bytes:
    """The Wasm instruction `i32.const` for two letters, which is how a module's code has so short a name."""
    value = int.from_bytes(letters, "little")
    return bytes([0x41, value & 0x7F | 0x80, value >> 7 & 0x7F | 0x80, value >> 14])


class Hosts(Cluster):
    """Host 1, and for a while a second one. Each stores `main`."""

    def serve(self, host: int, settings: dict[str, str]) -> None:
        variables = {f"TELEGRAFT_{key.upper()}": value for key, value in settings.items()}
        self.start_host(host, ["--join", self.address(1, 1)] if host > 1 else [], variables)
        until("a host to start", self.statuses)

    def discard(self, host: int) -> None:
        self.kill(host)
        shutil.rmtree(self.folder / str(host), ignore_errors=True)

    def ask(self, line: str, *more: str) -> Json:
        """Runs a command at host 1, and returns what it prints."""
        command = [str(self.program), *line.split(), *more, "--json"]
        if not line.startswith("backup list"):
            command += [f"--host={self.address(1)}", f"--timeout={PATIENCE_SECONDS}s"]
        variables = os.environ | {"TMPDIR": str(self.folder)}
        ran = subprocess.run(command, cwd=self.folder, env=variables, capture_output=True, text=True, check=False)
        if ran.returncode != 0:
            raise SystemExit(f"telegraft {line}: {ran.stdout}{ran.stderr}{self.log(1)[-2000:]}")
        return dict(json.loads(ran.stdout))

    def log(self, host: int) -> str:
        return (self.folder / f"{host}.log").read_text()

    def applied(self, host: int) -> int:
        replicas = self.statuses()[host].get("machines", [])
        return next((int(one.get("appliedIndex", 0)) for one in replicas if one["machine"] == "main"), 0)

    def traffic(self) -> list[int]:
        """The bytes that host 1 has read, and those that it has written."""
        counts = Path(f"/proc/{self.living[1].pid}/io").read_text()
        return [int(count) for count in re.findall(r"^[rw]char: (\d+)", counts, re.MULTILINE)]

    @contextmanager
    def measured(self, step: str, **known: object) -> Iterator[Json]:
        """Reports the cost of a block, with the figures that it adds."""
        figures, before, begun = dict(known), self.traffic(), time.monotonic()
        yield figures
        read, written = (round((now - then) / MB, 2) for now, then in zip(self.traffic(), before, strict=True))
        report(step, **figures, seconds=round(time.monotonic() - begun, 2), read_mb=read, written_mb=written)

    def longest_wait(self, machine: str, done: threading.Event) -> float:
        """Writes until it is done."""
        longest = 0.0
        while not done.wait(WRITE_PAUSE_SECONDS):
            begun = time.monotonic()
            put = partial(self.call, 1, "kv.v1.Kv/Put", {"key": "clock"}, {"machine": machine}, PATIENCE_SECONDS)
            until("a write", put)
            longest = max(longest, time.monotonic() - begun)
        return round(longest, 3)

    def until_backed_up(self, index: int) -> None:
        def has_it() -> bool:
            written = re.findall(r'a backup was written machine="?main"? index=(\d+)', self.log(1))
            return bool(self.statuses()) and any(int(found) >= index for found in written)

        until("a backup", has_it, PATIENCE_SECONDS)


@dataclass
class Machine:
    """The machine `main`, with the key-value module."""

    hosts: Hosts
    rows: int
    row_bytes: int
    noise_percent: int
    builds: int = 0
    migrations: int = 0

    def value(self) -> str:
        noise = self.row_bytes * self.noise_percent // 200
        return f"CAST(hex(randomblob({noise})) || hex(zeroblob({self.row_bytes // 2 - noise})) AS BLOB)"

    def data_mb(self) -> float:
        return self.rows * self.row_bytes / MB

    def changes(self) -> tuple[int, int]:
        return FEW_ROWS, max(self.rows // 100, 1)

    def fill(self) -> None:
        self.hosts.run("module example kv")
        self.hosts.ask("module activate kv.wasm")
        self.hosts.ask("machine limits --set sql_steps=1000000000")
        batch = max(BATCH_BYTES // self.row_bytes, 1)
        with self.hosts.measured("fill", rows=self.rows, data_mb=self.data_mb()):
            for first in range(1, self.rows + 1, batch):
                select = f"SELECT CAST(printf('%010d', i) AS BLOB), 1, {self.value()} FROM n"
                self.hosts.ask("sql --write", f"INSERT INTO pairs {numbers(first, min(first + batch - 1, self.rows))} {select}")

    def change(self, rows: int) -> int:
        """Changes random rows in one entry, so that no backup has only a part of them. Returns its index."""
        drawn = f"{numbers(1, rows)} SELECT abs(random() % {self.rows}) + 1 FROM n"
        index = int(self.hosts.ask("sql --write", f"UPDATE pairs SET value = {self.value()} WHERE rowid IN ({drawn})")["index"])
        # The status commits it.
        self.hosts.statuses()
        return index

    def settle(self) -> None:
        """Keeps earlier changes from counting for the next step. They leave the WAL with the second snapshot."""
        for _ in range(3):
            self.change(1)
            self.hosts.ask("machine snapshot")

    def name(self) -> str:
        """The name of the newest build that migrates: two letters, which come before `kv`."""
        return "".join(chr(ord("a") + digit) for digit in divmod(self.migrations, 26))

    def check_migration(self, machine: str = "main") -> None:
        """Fails without its table, as it would if a compiler stored the module's name in another way."""
        if self.migrations:
            self.hosts.ask(f"sql --machine {machine}", f"SELECT * FROM new{self.name()}")

    def build(self, *, migrates: bool) -> None:
        """Writes a project whose module has a new digest. With a new name, its migration runs again, and adds an empty table."""
        self.builds, self.migrations = self.builds + 1, self.migrations + migrates
        module = (self.hosts.folder / "kv.wasm").read_bytes()
        if self.migrations:
            name = self.name().encode()
            module = module.replace(b"TABLE pairs", b"TABLE new" + name).replace(constant(b"kv"), constant(name))
        # A custom section without a name.
        (self.hosts.folder / "app.wasm").write_bytes(module + b"\0\5\0" + self.builds.to_bytes(4))
        (self.hosts.folder / "telegraft.toml").write_text('name = "app"\n[machines.main]\nmodule = "app.wasm"\n')

    def migrate(self, machine: str, **known: object) -> None:
        """Activates the newest build under writes, which go on until its kept state is written."""
        hosts, done = self.hosts, threading.Event()
        digest = hosts.ask(f"module upload app.wasm --machine {machine}")["digest"]
        with ThreadPoolExecutor() as threads, hosts.measured("migration", machine=machine, **known) as figures:
            waited = threads.submit(hosts.longest_wait, machine, done)
            try:
                time.sleep(10 * WRITE_PAUSE_SECONDS)
                hosts.ask(f"module activate {digest} --machine {machine}")
                until("the kept state", lambda: not any(hosts.folder.glob("1/machines/*/*.pinned")), PATIENCE_SECONDS)
            finally:
                done.set()
            figures["longest_wait_seconds"] = waited.result()
        self.check_migration(machine)

    def report_disk(self, **known: object) -> None:
        folder = self.hosts.folder
        parts = {f"{name}_mb": disk_mb(folder / "1" / name) for name in ("machines", "log", "directory", "modules")}
        ratio = round(disk_mb(folder / "1") / self.data_mb(), 2)
        report("disk", **known, migrations=self.migrations, per_byte_of_data=ratio, **parts, backups_mb=disk_mb(folder / "backups"))


def measure_changes(machine: Machine, steps: list[str], rows: int) -> None:
    """The steps that follow a change of so many rows."""
    hosts = machine.hosts
    machine.change(rows)
    if "deploy" in steps:
        machine.build(migrates=False)
        with hosts.measured("deploy", changed_rows=rows):
            hosts.ask("deploy")
    if "snapshot" in steps:
        with hosts.measured("snapshot", changed_rows=rows):
            hosts.ask("machine snapshot")
        machine.change(rows)
    if "dry-run" in steps or "migration" in steps:
        machine.build(migrates=True)
    if "dry-run" in steps:
        with hosts.measured("dry-run", changed_rows=rows):
            hosts.ask("module activate app.wasm --dry-run")
    if "migration" in steps:
        machine.migrate("main", changed_rows=rows)
    elif "dry-run" in steps:
        machine.migrations -= 1


def measure_rollback(machine: Machine, rows: int) -> None:
    """Discards a migration, and a later change of so many rows. The next snapshot shows whether chunks are still shared."""
    hosts = machine.hosts
    machine.build(migrates=True)
    hosts.ask("module activate app.wasm")
    machine.change(rows)
    machine.settle()
    with hosts.measured("rollback", changed_rows=rows):
        hosts.ask("module rollback --discard-since-activation --yes")
    machine.migrations -= 1
    with hosts.measured("snapshot after rollback", changed_rows=rows):
        hosts.ask("machine snapshot")


def measure_replica(machine: Machine) -> None:
    """A second host joins. `written_mb` has what the first one sends."""
    hosts, snapshot = machine.hosts, machine.hosts.ask("machine snapshot")
    with hosts.measured("replica", snapshot_mb=round(snapshot["bytes"] / MB, 2)) as figures:
        hosts.serve(2, UNHURRIED)
        until("the new replica", lambda: hosts.applied(2) >= snapshot["index"], PATIENCE_SECONDS)
        figures["its_disk_mb"] = disk_mb(hosts.folder / "2")
    hosts.ask("cluster remove 2")
    hosts.discard(2)


def measure_backups(machine: Machine, changes: tuple[int, ...]) -> None:
    hosts, folder = machine.hosts, machine.hosts.folder / "backups"
    hosts.terminate(1)
    hosts.serve(1, UNHURRIED | BACKUPS | {"backups_kept": "2", "backups_log_interval": "0s"})
    before: dict[Path, os.stat_result] = {}
    for rows in (0, *changes):
        index = machine.change(rows) if rows else 0
        with hosts.measured("backup" if rows else "first backup", changed_rows=rows) as figures:
            hosts.until_backed_up(index)
            now = files_below(folder)
            figures["uploaded_mb"] = round(sum(now[path].st_size for path in now.keys() - before.keys()) / MB, 2)
            before = now


def measure_restore(machine: Machine) -> None:
    """Restores the newest backup in a new cluster, which takes the disk space of the old one."""
    hosts = machine.hosts
    hosts.discard(1)
    hosts.serve(1, UNHURRIED)
    hosts.ask("cluster init")
    newest = max(hosts.folder.glob("backups/main/*.tar"), key=lambda file: file.stat().st_mtime)
    with hosts.measured("restore"):
        hosts.ask("restore --into restored --replicas 1", str(newest))
    found = hosts.ask("sql --machine restored --consistency linearizable", "SELECT max(rowid) AS last FROM pairs")
    if found["rows"][0]["last"] < machine.rows:
        raise SystemExit(f"the restored machine lacks rows: {found}")


def measure_size(machine: Machine, steps: list[str]) -> None:
    hosts = machine.hosts
    if "migration" in steps:
        machine.build(migrates=True)
        hosts.ask("machine create empty --module kv.wasm --replicas 1")
        machine.migrate("empty")
        hosts.ask("machine drop empty --yes")
        machine.migrate("main", has_snapshot=False)
    if "rollback" in steps:
        for rows in machine.changes():
            measure_rollback(machine, rows)
    if "deploy" in steps:
        # The first deployment also creates the project.
        machine.build(migrates=False)
        hosts.ask("deploy")
    for rows in machine.changes():
        machine.settle()
        measure_changes(machine, steps, rows)
    machine.change(1)
    hosts.ask("machine snapshot")
    if "disk" in steps:
        machine.report_disk()
    if "replica" in steps:
        measure_replica(machine)
    if "backup" in steps or "restore" in steps:
        measure_backups(machine, machine.changes() if "backup" in steps else ())
    if "restore" in steps:
        measure_restore(machine)


def measure_age(machine: Machine, deployments: int, migrations: int) -> None:
    """Deploys again and again, each time after a change of a few rows, while backups are written every second."""
    hosts = machine.hosts
    hosts.terminate(1)
    hosts.serve(1, BACKUPS | {"requests_timeout_max": f"{SHORT_DEADLINE_SECONDS}s"})
    hosts.until_backed_up(0)
    machine.report_disk(deployments=0)
    for number in range(1, deployments + 1):
        machine.change(FEW_ROWS)
        machine.build(migrates=machine.migrations < number * migrations // deployments)
        hosts.ask("deploy")
        if number in (EARLY_DEPLOYMENTS, deployments):
            machine.check_migration()
            # A location keeps each new module for ten minutes, and these deployments stand for daily ones.
            for module in hosts.folder.glob("backups/_cluster/*.wasm"):
                with suppress(FileNotFoundError):
                    os.utime(module, (time.time() - 24 * 3600,) * 2)
            for _ in range(5):
                time.sleep(SHORT_DEADLINE_SECONDS)
                hosts.until_backed_up(machine.change(FEW_ROWS))
            machine.report_disk(deployments=number)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("program", type=Path, help="the program `telegraft`")
    parser.add_argument("--megabytes", type=int, default=300, help="of data")
    parser.add_argument("--row-bytes", type=int, default=4000, help="1%% of smaller rows are in more chunks")
    parser.add_argument("--noise", type=int, default=100, help="percent of a row that are random digits, which compress to half")
    parser.add_argument("--steps", nargs="+", default=STEPS, choices=STEPS, help="what to measure")
    parser.add_argument("--deployments", type=int, default=0, help="make so many instead of the steps")
    parser.add_argument("--migrations", type=int, default=20, help="of those deployments")
    parser.add_argument("--base-port", type=int, default=7600, help="the first of 20 free ports")
    parser.add_argument("--data", type=Path, default=Path(), help="a folder on the disk that is measured")
    asked = parser.parse_args()
    if not (0 < asked.row_bytes <= asked.megabytes * MB and 0 < asked.noise <= 100 and 0 <= asked.migrations <= 250):
        parser.error("it needs at least one row, a noise from 1 to 100, and at most 250 migrations")
    asked.data.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="telegraft-size-", dir=asked.data) as folder:
        hosts = Hosts(asked.program.resolve(), Path(folder).resolve(), asked.base_port)
        machine = Machine(hosts, asked.megabytes * MB // asked.row_bytes, asked.row_bytes, asked.noise)
        (hosts.folder / "backups").mkdir()
        with hosts:
            hosts.serve(1, UNHURRIED)
            hosts.ask("cluster init")
            machine.fill()
            if asked.deployments:
                measure_age(machine, asked.deployments, asked.migrations)
            else:
                measure_size(machine, asked.steps)


if __name__ == "__main__":
    main()
