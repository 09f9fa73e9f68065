"""Runs the program of any release, and clusters of its hosts, for the scripts in this folder."""

import ctypes
import json
import os
import signal
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self, TypeVar

T = TypeVar("T")

# Time limit for anything that should take a few seconds.
PATIENCE_S = 120.0
PR_SET_PDEATHSIG = 1
PRCTL = ctypes.CDLL(None).prctl
# Hosts on loopback are not reached through a proxy of the environment.
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
# Without the variables that change settings, or that would send a module's build to the folder of another one.
ENVIRONMENT = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith(("TELEGRAFT_", "AWS_", "CARGO_TARGET_DIR"))
} | {"NO_COLOR": "1"}


class Failed(Exception):
    """A check has failed."""


def ensure(holds: object, otherwise: object) -> None:
    if not holds:
        raise Failed(otherwise)


def until(what: str, attempt: Callable[[], T], within_s: float = PATIENCE_S) -> T:
    """Repeats an attempt until it neither fails nor returns False."""
    end = time.monotonic() + within_s
    while True:
        try:
            result = attempt()
            ensure(result is not False, "not yet")
            return result
        except (Failed, OSError) as why:
            if time.monotonic() > end:
                raise Failed(f"{what}: not within {within_s:.0f} s: {why}") from None
        time.sleep(0.1)


class Program:
    """A `telegraft` program, which runs in a folder."""

    def __init__(self, path: Path, folder: Path) -> None:
        self.path, self.folder = path.absolute(), folder

    def attempt(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        command = [str(word) for word in (self.path, *arguments)]
        return subprocess.run(
            command,
            cwd=self.folder,
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def run(self, *arguments: object) -> str:
        """The output of a command, which must succeed."""
        ran = self.attempt(*arguments)
        ensure(ran.returncode == 0, f"{ran.args} has ended with {ran.returncode}:\n{ran.stdout}{ran.stderr}")
        return ran.stdout


class Cluster:
    """Hosts with their files in the program's folder. Each has three ports, from `port` on."""

    def __init__(self, program: Program, size: int, port: int, tables: str = "", ip: str = "127.0.0.1") -> None:
        self.program, self.port, self.tables, self.ip = program, port, tables, ip
        self.ids = list(range(1, size + 1))
        self.running: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        for host in list(self.running):
            self.kill(host)
        for log in sorted(self.program.folder.glob("host-*/host.log")) if failure else []:
            print(f"last lines of {log}:", *log.read_text().splitlines()[-15:], sep="\n    ")

    def address(self, host: int, offset: int = 0) -> str:
        """The host's address for clients; with an offset of 1 that for peers, with 2 that for HTTP."""
        return f"{self.ip}:{self.port + 3 * (host - 1) + offset}"

    def start(self, host: int, program: Program | None = None) -> None:
        folder = self.program.folder / f"host-{host}"
        (folder / "data").mkdir(parents=True, exist_ok=True)
        settings = f'cluster = "test"\nhost_id = {host}\ndata_dir = "host-{host}/data"\n'
        for offset, port in enumerate(["client", "peer", "http"]):
            settings += f'{port}_listen = "{self.address(host, offset)}"\n'
        for other in self.ids:
            settings += f'[[hosts]]\nid = {other}\nclient = "{self.address(other)}"\n'
            settings += f'peer = "{self.address(other, 1)}"\n'
        (self.program.folder / f"host-{host}.toml").write_text(settings + self.tables)
        with open(folder / "host.log", "ab") as log:
            self.running[host] = subprocess.Popen(
                [(program or self.program).path, "serve", "--config", f"host-{host}.toml"],
                cwd=self.program.folder,
                env=ENVIRONMENT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # The host ends with this script, whatever ends that.
                preexec_fn=lambda: PRCTL(PR_SET_PDEATHSIG, signal.SIGKILL),  # noqa: PLW1509 - it takes no lock
            )

    def create(self) -> None:
        """Starts all hosts, and waits until they vote."""
        for host in self.ids:
            self.start(host)
        # The hosts of the first release form a cluster by themselves.
        if self.program.attempt("cluster", "init", "--help").returncode == 0:
            hosts = [f"--host={self.address(host)}" for host in self.ids]
            self.program.run("cluster", "init", "--once", f"--timeout={PATIENCE_S:.0f}s", *hosts)
            votes = lambda: [host["votes"] > 0 for host in self.ask("cluster", "hosts")["hosts"]]
            until("all hosts to vote", lambda: votes() == [True] * len(self.ids))
        self.wait_until_healthy()

    def wait_until_healthy(self) -> None:
        for host in self.running:
            until(f"host {host} to be ready", lambda: self.page(host, "/readyz"))
        until("a status without problems", lambda: self.ask("status"))

    def stop(self, host: int) -> None:
        self.running[host].terminate()
        code = self.running[host].wait(PATIENCE_S)
        del self.running[host]
        ensure(code == 0, f"host {host} has ended with {code}")

    def kill(self, host: int) -> None:
        self.running[host].kill()
        self.running.pop(host).wait()

    def ask(self, *arguments: object, program: Program | None = None) -> Any:
        """The JSON that a command prints; a list if it prints a document on each of several lines."""
        host = f"--host={self.address(min(self.running))}"
        printed = (program or self.program).run("--json", host, f"--timeout={PATIENCE_S:.0f}s", *arguments)
        try:
            return json.loads(printed)
        except json.JSONDecodeError:
            return [json.loads(line) for line in printed.splitlines()]

    def page(self, host: int, path: str) -> str:
        with HTTP.open(f"http://{self.address(host, 2)}{path}", timeout=PATIENCE_S) as page:
            return str(page.read().decode())
