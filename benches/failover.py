#!/usr/bin/env python3
"""Times the first write after the leader of three hosts is killed, while syncs are slow on one disk or on all.

It prints a JSON line for each program and condition, with the seconds of each turn. With several programs, they take turns.
A turn without a write within the time limit counts as null.
"""

import argparse
import json
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from launcher import CallError, Json, ProgramLauncher

HOSTS = (1, 2, 3)
SETUP_SECONDS = 60
RETRY_SECONDS = 0.005


def succeeds(attempt: Callable[[], object], seconds: float) -> bool:
    """Repeats an attempt until its result is true. Returns whether it was in time."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(CallError):
            if attempt():
                return True
        time.sleep(RETRY_SECONDS)
    return False


def prepare(what: str, attempt: Callable[[], object]) -> None:
    if not succeeds(attempt, SETUP_SECONDS):
        raise SystemExit(f"waited in vain for {what}")


class Cluster(ProgramLauncher):
    """Three hosts with the default settings, and the key-value module."""

    def start(self, preload: Path) -> None:
        peers = ",".join(self.address(host, 1) for host in HOSTS)
        for host in HOSTS:
            variables = {"LD_PRELOAD": str(preload), "SIMULATED_DISK": str(self.folder / str(host))}
            self.start_host(host, ["--join", peers], variables)
        prepare("the hosts to start", lambda: [self.status(host) for host in HOSTS])
        self.run("cluster init")
        prepare("a leader", self.leader)
        self.run("module example kv")
        self.run("module activate kv.wasm")
        prepare("a write through each host", lambda: all(self.write(host, SETUP_SECONDS) for host in HOSTS))

    def status(self, host: int) -> Json:
        return self.call(host, "telegraft.v1.Cluster/Status", {}, {}, SETUP_SECONDS)

    def write(self, host: int, seconds: float) -> bool:
        self.call(host, "kv.v1.Kv/Put", {"key": "color"}, {}, seconds)
        return True

    def leader(self) -> int | None:
        for host in self.living:
            status = self.status(host)
            if any(machine.get("leaderId") == status["hostId"] for machine in status.get("machines", [])):
                return host
        return None

    def delay_syncs(self, host: int, sync_ms: int) -> None:
        """Writes the file that tests/disk/src/disk.rs describes. It is renamed, so that the host cannot read a part of it."""
        draft = self.folder / "draft"
        draft.write_text(str(sync_ms))
        draft.rename(self.folder / f"{host}.disk" / "delay-sync")


def time_failover(cluster: Cluster, sync_ms: int, slow_disks: str, seconds_max: float) -> float | None:
    """Returns the seconds from the leader's death to the next acknowledged write."""
    leader = cluster.leader()
    if leader is None:
        raise SystemExit("the healthy cluster has lost its leader")
    caller, other = (host for host in HOSTS if host != leader)
    for host in HOSTS if slow_disks == "all" else [other]:
        cluster.delay_syncs(host, sync_ms)
    prepare("a write on the slow disks", lambda: cluster.write(caller, SETUP_SECONDS))

    killed_at = time.monotonic()
    cluster.kill(leader)
    if succeeds(lambda: cluster.write(caller, seconds_max), seconds_max):
        return round(time.monotonic() - killed_at, 2)
    return None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, nargs="+", help="one or more builds of `telegraft`")
    parser.add_argument("--preload", type=Path, required=True, help="libdisk_preload.so, the library of tests/disk")
    parser.add_argument("--data", type=Path, default=Path(), help="a folder for the hosts' data")
    parser.add_argument("--sync-ms", type=int, nargs="+", default=[0, 200, 500, 2000], help="added to each sync")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--seconds-max", type=float, default=30, help="time limit for the write")
    parser.add_argument("--base-port", type=int, default=7600)
    options = parser.parse_args()
    options.data.mkdir(parents=True, exist_ok=True)

    def play_turn(program: Path, sync_ms: int, slow_disks: str) -> float | None:
        with (
            tempfile.TemporaryDirectory(prefix="telegraft-failover-", dir=options.data) as folder,
            Cluster(program.resolve(), Path(folder).resolve(), options.base_port) as cluster,
        ):
            cluster.start(options.preload.resolve())
            return time_failover(cluster, sync_ms, slow_disks, options.seconds_max)

    for sync_ms in options.sync_ms:
        for slow_disks in ["one", "all"] if sync_ms else ["all"]:
            turns = [[play_turn(program, sync_ms, slow_disks) for program in options.programs] for _ in range(options.turns)]
            for program, seconds in zip(options.programs, zip(*turns, strict=True), strict=True):
                line = {"program": str(program), "sync_ms": sync_ms, "slow_disks": slow_disks, "seconds": seconds}
                print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main()
