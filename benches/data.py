#!/usr/bin/env python3
"""Times `telegraft import` and `telegraft export` on a cluster of its own, with the peak memory of the command and the hosts.

It prints a JSON line for each step. `make bench-data` runs it, and docs/benchmark.md describes the figures.
"""

import argparse
import json
import random
import sqlite3
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

SCHEMA = """
CREATE TABLE orders (id INTEGER PRIMARY KEY, customer INTEGER NOT NULL, email TEXT NOT NULL, total REAL, placed DATETIME);
CREATE INDEX orders_by_time ON orders (placed);
"""
SAMPLE_SECONDS = 0.02


def own_memory_mb(pid: int) -> int:
    """The memory of a process in RAM, without mapped files such as the program; 0 if it has ended."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return next((int(line.split()[1]) * 1024 // 1_000_000 for line in lines if line.startswith("RssAnon:")), 0)


@dataclass
class Cluster:
    """Running hosts, and the program that calls them."""

    program: Path
    addresses: list[str]
    pids: list[int]

    def command(self, *arguments: str | Path) -> list[str | Path]:
        return [self.program, *arguments, "--host", ",".join(self.addresses), "--json"]

    def run(self, *arguments: str | Path) -> None:
        subprocess.run(self.command(*arguments), stdout=subprocess.DEVNULL, check=True)

    def measure(self, step: str, rows: int, verb: str, file: Path, *flags: str) -> None:
        """Runs an import or an export, checks its number of rows, and prints its figures."""
        before = max(map(own_memory_mb, self.pids))
        command_mb, host_mb, begun = 0, before, time.monotonic()
        with subprocess.Popen(self.command(verb, file, *flags), stdout=subprocess.PIPE) as process:
            while process.poll() is None:
                command_mb = max(command_mb, own_memory_mb(process.pid))
                host_mb = max(host_mb, *map(own_memory_mb, self.pids))
                time.sleep(SAMPLE_SECONDS)
            seconds, (printed, _) = time.monotonic() - begun, process.communicate()
        if process.returncode != 0 or json.loads(printed)["rows"] != rows:
            raise SystemExit(f"{step} has failed: {printed!r}")
        times = {"seconds": round(seconds, 2), "rows_per_second": round(rows / seconds)}
        memory = {"command_mb": command_mb, "host_mb_before": before, "host_mb": host_mb}
        print(json.dumps({"step": step, "rows": rows, "file_mb": file.stat().st_size // 1_000_000} | times | memory), flush=True)


@contextmanager
def started(program: Path, hosts: int, port: int, folder: Path) -> Iterator[Cluster]:
    """Runs a new cluster in a folder."""
    flags = ["--hosts", str(hosts), "--base-port", str(port), "--data", str(folder / "cluster"), "--json"]
    with subprocess.Popen([str(program), "dev", *flags], stdout=subprocess.PIPE) as process:
        try:
            announced = process.stdout.readline() if process.stdout else b""
            if not announced:
                raise SystemExit("the cluster has not started")
            running = json.loads(announced)["hosts"]
            yield Cluster(program, [host["client"] for host in running], [host["pid"] for host in running])
        finally:
            process.terminate()


def write_orders(file: Path, rows: int) -> None:
    """Writes CSV with about 70 bytes a row, the same each time."""
    draw = random.Random(rows)
    with file.open("w") as to:
        to.write("id,customer,email,total,placed\n")
        for number in range(1, rows + 1):
            placed = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(1_700_000_000 + number))
            email = f"{draw.getrandbits(48):012x}@example.com"
            to.write(f"{number},{draw.randrange(100_000)},{email},{draw.randrange(100_000) / 100},{placed}\n")


def measure_size(cluster: Cluster, rows: int, folder: Path) -> None:
    """Imports CSV, exports that machine in each format, and imports the other two formats."""
    empty, replicas = folder / "empty.db", ("--replicas", str(min(len(cluster.pids), 3)))
    with closing(sqlite3.connect(empty)) as database:
        database.executescript(SCHEMA)
    write_orders(folder / "orders.csv", rows)
    cluster.run("import", empty, "--machine", "csv", *replicas)
    cluster.measure("import csv", rows, "import", folder / "orders.csv", "--machine", "csv")
    for name in ("csv", "jsonl"):
        cluster.measure(f"export {name}", rows, "export", folder / f"orders.{name}", "--machine", "csv", "--table", "orders")
    cluster.measure("export sqlite", rows, "export", folder / "orders.db", "--machine", "csv")
    cluster.run("machine", "drop", "csv", "--yes")
    cluster.run("import", empty, "--machine", "jsonl", *replicas)
    cluster.measure("import jsonl", rows, "import", folder / "orders.jsonl", "--machine", "jsonl")
    cluster.run("machine", "drop", "jsonl", "--yes")
    cluster.measure("import sqlite", rows, "import", folder / "orders.db", "--machine", "sqlite", *replicas)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the program `telegraft`")
    parser.add_argument("--rows", default="1000000,10000000", help="the sizes, each on a new cluster")
    parser.add_argument("--hosts", type=int, default=3, choices=(1, 3, 5))
    parser.add_argument("--base-port", type=int, default=7600)
    parser.add_argument("--data", type=Path, default=Path(), help="a folder on the disk that is measured")
    asked = parser.parse_args()
    asked.data.mkdir(parents=True, exist_ok=True)
    for rows in map(int, asked.rows.split(",")):
        with (
            tempfile.TemporaryDirectory(prefix="telegraft-data-", dir=asked.data) as folder,
            started(asked.program, asked.hosts, asked.base_port, Path(folder)) as cluster,
        ):
            measure_size(cluster, rows, Path(folder))


if __name__ == "__main__":
    main()
