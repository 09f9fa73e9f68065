"""Runs the program of any release, and clusters of its hosts, for the scripts in this folder."""

import json
import os
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from launcher import Launcher

T = TypeVar("T")

# Time limit for anything that should take a few seconds.
PATIENCE_S = 120.0
# These commands call no cluster, and so refuse options such as --host.
LOCAL_COMMANDS = [("backup", "inspect"), ("backup", "list"), ("backup", "verify"), ("module", "inspect")]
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


class Cluster(Launcher):
    """Hosts with their files in the program's folder. Each has three ports, from `port` on."""

    def __init__(self, program: Program, size: int, port: int, tables: str = "", ip: str = "127.0.0.1") -> None:
        super().__init__(program.folder, port, 3, ip)
        self.program, self.tables = program, tables
        self.ids = list(range(1, size + 1))
        # Further flags of each command.
        self.flags: list[str] = []

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        super().__exit__()
        for log in sorted(self.folder.glob("host-*/host.log")) if failure else []:
            print(f"last lines of {log}:", *log.read_text().splitlines()[-15:], sep="\n    ")

    def start(self, host: int, program: Program | None = None) -> None:
        folder = self.folder / f"host-{host}"
        (folder / "data").mkdir(parents=True, exist_ok=True)
        settings = f'cluster = "test"\nhost_id = {host}\ndata_dir = "host-{host}/data"\n'
        settings += "".join(f'{name}_listen = "{address}"\n' for name, address in self.listening(host).items())
        for other in self.ids:
            settings += f'[[hosts]]\nid = {other}\nclient = "{self.address(other)}"\n'
            settings += f'peer = "{self.address(other, 1)}"\n'
        (self.folder / f"host-{host}.toml").write_text(settings + self.tables)
        command = [(program or self.program).path, "serve", "--config", f"host-{host}.toml"]
        self.launch(host, command, folder / "host.log", ENVIRONMENT)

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
        for host in self.living:
            until(f"host {host} to be ready", lambda: self.page(host, "/readyz"))
        until("a status without problems", lambda: self.ask("status"))

    def stop(self, host: int) -> None:
        code = self.terminate(host, PATIENCE_S)
        ensure(code == 0, f"host {host} has ended with {code}")

    def ask(self, *arguments: object, program: Program | None = None) -> Any:
        """The JSON that a command prints; a list if it prints a document on each of several lines."""
        flags = ["--json", f"--host={self.address(min(self.living))}", f"--timeout={PATIENCE_S:.0f}s", *self.flags]
        if arguments[:2] in LOCAL_COMMANDS:
            flags = ["--json"]
        printed = (program or self.program).run(*flags, *arguments)
        try:
            return json.loads(printed)
        except json.JSONDecodeError:
            return [json.loads(line) for line in printed.splitlines()]

    def page(self, host: int, path: str) -> str:
        with HTTP.open(f"http://{self.address(host, 2)}{path}", timeout=PATIENCE_S) as page:
            return str(page.read().decode())


class ManagedCluster(Cluster):
    """Hosts with managed certificates and access control. Commands use the profile in the folder `admin`."""

    def start(self, host: int, program: Program | None = None) -> None:
        folder = self.folder / f"host-{host}"
        (folder / "data").mkdir(parents=True, exist_ok=True)
        settings = f'data_dir = "host-{host}/data"\n'
        settings += "".join(f'{name}_listen = "{address}"\n' for name, address in self.listening(host).items())
        (self.folder / f"host-{host}.toml").write_text(settings + self.tables)
        entry = ["--create", "admin"] if host == 1 else ["--join-token-file", "join.token"]
        command = [(program or self.program).path, "serve", "--config", f"host-{host}.toml", *entry]
        self.launch(host, command, folder / "host.log", ENVIRONMENT)

    def create(self) -> None:
        """Has the hosts join one after another, so that their ids are their numbers. Waits until they vote."""
        self.flags = ["--profile=admin"]
        self.start(1)
        until("an invitation", lambda: self.ask("cluster", "invite", "--out", "join.token"))
        for host in self.ids[1:]:
            self.start(host)
            until(f"host {host} to join", lambda: len(self.ask("cluster", "hosts")["hosts"]) == host)
        until("all hosts to vote", lambda: all(host["votes"] > 1 for host in self.ask("cluster", "hosts")["hosts"]))
        self.wait_until_healthy()
