#!/usr/bin/env python3
"""Times the edit loop of `telegraft dev`: from a saved edit of a new application's module to the changed answer. Also its writes.

The programs take turns, each with its own application and hosts. It prints a JSON line for each edit, and then the median of each
program. After that, one client creates polls, one after the other, in turns of a second.
It needs Node.js and npm, and downloads each application's packages.
"""

import argparse
import json
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from healing import PATIENCE_SECONDS, Cluster
from launcher import CallError

# The module of `telegraft new` refuses a read with this text.
ANSWER = "no such poll"
POLL_SECONDS = 0.02
# Hosts may still be busy with one edit when the other program's turn begins.
REST_SECONDS = 2
PORTS = 100
TURN_SECONDS = 1


class Dev(Cluster):
    """`telegraft dev` in a new application."""

    def begin(self, running: ExitStack, hosts: int) -> None:
        self.hosts = hosts
        self.folder.mkdir()
        self.run("new app")
        command = [str(self.program), "dev", "--json", f"--hosts={hosts}", f"--base-port={self.base_port}"]
        self.launch(1, command, self.folder / "dev.log", below="app")
        running.callback(self.terminate, 1)
        self.wait("the first deployment", lambda: self.events("deployed") > 0)

    def log(self) -> str:
        return (self.folder / "dev.log").read_text(errors="replace")

    def events(self, name: str) -> int:
        return self.log().count(f'"event":"{name}"')

    def wait(self, what: str, is_there: Callable[[], bool]) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not is_there():
            if self.living[1].poll() is not None or self.events("failed") or time.monotonic() > deadline:
                raise SystemExit(f"{self.program}: waited in vain for {what}: {self.log()[-2000:]}")
            time.sleep(POLL_SECONDS)

    def service(self) -> str:
        # Without a .proto file, the service has the application's name.
        return "poll.v1.Polls" if (self.folder / "app/proto").exists() else "app.v1.App"

    def write(self) -> float:
        """Creates polls for one turn, at each host alike, since any may lead. Returns the mean of the hosts' median milliseconds."""
        method, poll = f"{self.service()}/CreatePoll", {"question": "Tea?", "options": ["yes", "no"]}
        times: list[list[float]] = [[] for _ in range(self.hosts)]
        end = time.monotonic() + TURN_SECONDS
        while not times[0] or time.monotonic() < end:
            for host, own in enumerate(times, 1):
                begun = time.monotonic()
                self.call(host, method, poll, {"machine": "app"})
                own.append(time.monotonic() - begun)
        return 1000 * statistics.mean(statistics.median(own) for own in times)

    def answers(self, text: str) -> bool:
        try:
            self.call(1, f"{self.service()}/GetPoll", {}, {"machine": "app"})
        except CallError as error:
            return text in str(error)
        return False

    def edit(self, number: int) -> tuple[float, float]:
        """Returns the seconds until the changed answer, and until `dev` has also reported the deployment."""
        file, text, before = self.folder / "app/module.ts", f"{ANSWER} ({number})", self.events("deployed")
        source = file.read_text()
        if ANSWER not in source:
            raise SystemExit(f"{self.program}: its new module lacks the text {ANSWER!r}")
        file.write_text(source.replace(ANSWER, text))
        begun = time.monotonic()
        self.wait("the changed answer", lambda: self.answers(text))
        answered = time.monotonic()
        self.wait("the deployment", lambda: self.events("deployed") > before)
        return answered - begun, time.monotonic() - begun


def report(dev: Dev, step: str, answer: float, deployed: float) -> None:
    figures = {"answer_seconds": round(answer, 2), "deployed_seconds": round(deployed, 2)}
    print(json.dumps({"program": str(dev.program), "step": step} | figures), flush=True)


def compare_writes(devs: list[Dev], turns: int) -> None:
    time.sleep(REST_SECONDS)
    # The first turn warms up.
    rounds = [[dev.write() for dev in devs] for _ in range(turns + 1)][1:]
    for dev, times in zip(devs, zip(*rounds, strict=True), strict=True):
        figures = {"median_ms": round(statistics.median(times), 2), "turns_ms": [round(one, 2) for one in times]}
        print(json.dumps({"program": str(dev.program), "step": "writes"} | figures), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("programs", type=Path, nargs="+", help="the programs `telegraft` to compare, built with the same profile")
    parser.add_argument("--edits", type=int, default=9, help="for each program")
    parser.add_argument("--turns", type=int, default=9, help="of writes, for each program")
    parser.add_argument("--hosts", type=int, default=3, help="of each cluster")
    parser.add_argument("--base-port", type=int, default=7600, help=f"the first of {PORTS} free ports for each program")
    asked = parser.parse_args()
    if min(asked.edits, asked.turns) < 1 or not all(program.is_file() for program in asked.programs):
        parser.error("it needs at least one edit and one turn, and programs that exist")
    with tempfile.TemporaryDirectory(prefix="telegraft-edits-") as folder, ExitStack() as running:
        measured: list[tuple[Dev, list[tuple[float, float]]]] = []
        for place, program in enumerate(asked.programs):
            dev = Dev(program.resolve(), Path(folder, str(place)), asked.base_port + PORTS * place)
            dev.begin(running, asked.hosts)
            measured.append((dev, []))
        for number in range(1, asked.edits + 1):
            for dev, times in measured:
                time.sleep(REST_SECONDS)
                times.append(dev.edit(number))
                report(dev, f"edit {number}", *times[-1])
        for dev, times in measured:
            report(dev, "median", *(statistics.median(column) for column in zip(*times, strict=True)))
        compare_writes([dev for dev, _ in measured], asked.turns)


if __name__ == "__main__":
    main()
