#!/usr/bin/env python3
"""Times how five hosts heal themselves while clients write to the chat and to 100 other machines.

It stalls the disk of the chat's leader for a while. Then it kills two hosts for good, one after the other, and runs no command.
It prints a JSON line for each phase, and fails if an acknowledged write is lost. Each machine has one client, which pauses
between its writes, so compare the times without a write to that of the phase `healthy`.
"""

import argparse
import itertools
import json
import random
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from launcher import CallError, Json, ProgramLauncher

HOSTS = (1, 2, 3, 4, 5)
CHAT = "chat"
REPLICAS = 3
# A client gives up on a host after this time, and tries the next one.
ATTEMPT_SECONDS = 1.0
CHAT_PAUSE_SECONDS = 0.05
PATIENCE_SECONDS = 900
PRELOAD = "examples/libdisk_preload.so"


def until(what: str, attempt: Callable[[], Any], seconds: float = PATIENCE_SECONDS) -> Any:
    """Repeats an attempt until its result is true, and returns that."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(CallError):
            if result := attempt():
                return result
        time.sleep(0.5)
    raise SystemExit(f"waited in vain for {what}")


class Cluster(ProgramLauncher):
    """The hosts, by their numbers. These need not be their ids."""

    def start(self, preload: Path, heal_after: str) -> None:
        flags = ["--join", ",".join(self.address(host, 1) for host in HOSTS), "--heal-after", heal_after]
        for host in HOSTS:
            self.start_host(host, flags, {"LD_PRELOAD": str(preload), "SIMULATED_DISK": str(self.folder / str(host))})
        until("the hosts to start", self.statuses)
        self.run("cluster init")
        until("the hosts to join", lambda: all(status.get("machines") for status in self.statuses().values()))

    def statuses(self) -> dict[int, Json]:
        if ended := [host for host, process in self.living.items() if process.poll() is not None]:
            raise SystemExit(f"host {ended[0]} has ended: {(self.folder / f'{ended[0]}.log').read_text()[-1000:]}")
        return {host: self.call(host, "telegraft.v1.Cluster/Status", {}, {}) for host in self.living}

    def chat_leader(self) -> int | None:
        for host, status in self.statuses().items():
            if any(one["machine"] == CHAT and one.get("leaderId") == status["hostId"] for one in status["machines"]):
                return host
        return None

    def is_redundant(self, names: list[str]) -> bool:
        """Whether each machine has three living voters, none of which sees a move."""
        voting = [
            one["machine"]
            for status in self.statuses().values()
            for one in status["machines"]
            if status["hostId"] in one.get("voters", []) and set(one["voters"]) == set(one.get("wantedVoters", []))
        ]
        return all(voting.count(name) >= REPLICAS for name in [*names, "main"])


@dataclass
class Writer:
    """The client of one machine. It writes the numbers from 1 on, and repeats each until it is acknowledged."""

    cluster: Cluster
    name: str
    pause_seconds: float
    # The ids of the user and the chat, if the machine is the chat.
    chat: Json = field(default_factory=dict)
    acknowledged: list[float] = field(default_factory=list)

    def write(self, is_over: threading.Event) -> None:
        method, key = ("chat.v1.Chat/SendMessage", "content") if self.chat else ("kv.v1.Kv/Put", "key")
        hosts = itertools.cycle(random.sample(HOSTS, len(HOSTS)))
        host, pause = next(hosts), random.uniform(0, self.pause_seconds)
        while not is_over.wait(pause):
            number = str(len(self.acknowledged) + 1)
            session = {"machine": self.name, "client-id": "writer", "request-id": number}
            try:
                self.cluster.call(host, method, self.chat | {key: number}, session, ATTEMPT_SECONDS)
            except CallError:
                host, pause = next(hosts), 0.1
            else:
                self.acknowledged.append(time.monotonic())
                pause = self.pause_seconds

    def longest_gap(self, since: float) -> float:
        return max(later - earlier for earlier, later in itertools.pairwise(self.acknowledged[:]) if later > since)

    def lost(self) -> int:
        """Counts the acknowledged writes that a linearizable read lacks."""
        method, items, key = ("chat.v1.Chat/GetChatMessages", "messages", "content") if self.chat else ("kv.v1.Kv/Scan", "items", "key")
        request, metadata = self.chat | {"limit": 1000}, {"machine": self.name, "consistency": "linearizable"}
        missing = {str(number + 1) for number in range(len(self.acknowledged))}
        while request.get("pageToken") != "":
            [page] = until("a read", lambda: [self.cluster.call(min(self.cluster.living), method, request, metadata)])
            missing -= {item[key] for item in page.get(items, [])}
            request["pageToken"] = page.get("nextPageToken", "")
        return len(missing)


def create_writers(cluster: Cluster, machines: int, pause_seconds: float) -> list[Writer]:
    names = [f"kv/{number}" for number in range(machines)]
    for module, some in (("chat", [CHAT]), ("kv", names)):
        cluster.run(f"module example {module}")
        for name in some:
            cluster.run(f"machine create {name} --module {module}.wasm")

    def create(what: str, request: Json) -> Json:
        session = {"machine": CHAT, "client-id": what, "request-id": "1"}
        return dict(until("the chat", lambda: cluster.call(1, f"chat.v1.Chat/Create{what}", request, session)))

    user = create("User", {"name": "ada"})
    chat = create("Chat", {"creatorId": user["userId"], "title": "night"})
    return [Writer(cluster, CHAT, CHAT_PAUSE_SECONDS, user | chat), *(Writer(cluster, name, pause_seconds) for name in names)]


def await_writes(writers: list[Writer]) -> None:
    now = time.monotonic()
    until("a write to each machine", lambda: all(one.acknowledged and one.acknowledged[-1] > now for one in writers))


def report(phase: str, writers: list[Writer], begun: float, **seconds: float) -> None:
    """Prints the figures of a phase, once every machine has taken another write."""
    await_writes(writers)
    gaps = [one.longest_gap(begun) for one in writers]
    writes = sum(moment > begun for one in writers for moment in one.acknowledged)
    figures = {"writes_per_second": writes / (time.monotonic() - begun)}
    figures |= {"seconds_without_write": max(gaps), "chat_seconds_without_write": gaps[0]} | seconds
    print(json.dumps({"phase": phase} | {key: round(value, 2) for key, value in figures.items()}), flush=True)


def measure(cluster: Cluster, writers: list[Writer], seconds: float) -> None:
    def await_redundancy() -> None:
        until("full redundancy", lambda: cluster.is_redundant([one.name for one in writers]))

    def watch(phase: str) -> None:
        begun = time.monotonic()
        time.sleep(seconds)
        report(phase, writers, begun)

    await_redundancy()
    await_writes(writers)
    watch("healthy")
    # tests/disk/src/disk.rs describes this file. The host must not read a part of it.
    order = cluster.folder / "order"
    order.write_text(str(2**63))
    order = order.rename(cluster.folder / f"{until('a leader', cluster.chat_leader)}.disk/delay-sync")
    watch("stalled disk")
    order.unlink()
    watch("resumed disk")
    await_redundancy()
    for phase in ("first death", "second death"):
        leader, begun = until("a leader", cluster.chat_leader), time.monotonic()
        cluster.kill(leader)
        await_redundancy()
        report(phase, writers, begun, seconds_to_redundancy=time.monotonic() - begun)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the program `telegraft`")
    parser.add_argument("--data", type=Path, default=Path(), help="a folder on the disk that is measured")
    parser.add_argument("--heal-after", default="20s", help="the hosts' heal.after, which the time to redundancy includes")
    parser.add_argument("--machines", type=int, default=100, help="besides the chat")
    parser.add_argument("--pause", type=float, default=1, help="seconds between the writes to each of those")
    parser.add_argument("--seconds", type=float, default=15, help="of the stall, and of the phases before and after it")
    parser.add_argument("--base-port", type=int, default=7600)
    parser.add_argument("--preload", type=Path, help=f"the library of tests/disk (default: ../debug/{PRELOAD} from the program)")
    asked = parser.parse_args()
    program = asked.program.resolve()
    preload = (asked.preload or program.parent.parent / "debug" / PRELOAD).resolve()
    if not preload.is_file():
        parser.error(f"there is no {preload}: run `cargo build --workspace --example disk_preload`, or give --preload")
    asked.data.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="telegraft-healing-", dir=asked.data) as folder,
        Cluster(program, Path(folder).resolve(), asked.base_port) as cluster,
    ):
        is_over = threading.Event()
        cluster.start(preload, asked.heal_after)
        writers = create_writers(cluster, asked.machines, asked.pause)
        with ExitStack() as writing:
            for writer in writers:
                thread = threading.Thread(target=writer.write, args=(is_over,), daemon=True)
                thread.start()
                writing.callback(thread.join)
            writing.callback(is_over.set)
            measure(cluster, writers, asked.seconds)
        lost = sum(writer.lost() for writer in writers)
        print(json.dumps({"acknowledged": sum(len(one.acknowledged) for one in writers), "lost": lost}))
        if lost:
            raise SystemExit("acknowledged writes are lost")


if __name__ == "__main__":
    main()
