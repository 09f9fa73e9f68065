"""Starts, calls and stops hosts, for the scripts in benches/ and, through a link, those in tests/releases/."""

import ctypes
import http.client
import json
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Self

PR_SET_PDEATHSIG = 1
PRCTL = ctypes.CDLL(None).prctl

Json = dict[str, Any]


class CallError(Exception):
    """A call has failed, or has had no answer in time."""


class Launcher:
    """The processes of hosts, by their numbers. Each has three ports, and the next one's are `step` higher."""

    def __init__(self, folder: Path, base_port: int, step: int = 10, ip: str = "127.0.0.1") -> None:
        self.folder, self.base_port, self.step, self.ip = folder, base_port, step, ip
        self.living: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for host in list(self.living):
            self.kill(host)

    def address(self, host: int, offset: int = 0) -> str:
        """The host's address for clients; with an offset of 1 that for peers, with 2 that for HTTP."""
        return f"{self.ip}:{self.base_port + self.step * (host - 1) + offset}"

    def listening(self, host: int) -> dict[str, str]:
        return {name: self.address(host, offset) for offset, name in enumerate(["client", "peer", "http"])}

    def launch(
        self, host: int, command: Sequence[str | Path], log: Path, env: Mapping[str, str] | None = None, below: str = ""
    ) -> None:
        """Runs a command in the folder, or `below` it. The process ends with the calling thread, whatever ends that."""
        with log.open("ab") as output:
            self.living[host] = subprocess.Popen(
                command,
                cwd=self.folder / below,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                preexec_fn=lambda: PRCTL(PR_SET_PDEATHSIG, signal.SIGKILL),  # noqa: PLW1509 - it takes no lock
            )

    def terminate(self, host: int, seconds: float | None = None) -> int:
        """Asks a host to stop, and returns its exit code."""
        self.living[host].terminate()
        self.living[host].wait(seconds)
        return self.living.pop(host).returncode

    def kill(self, host: int) -> None:
        self.living[host].kill()
        self.living.pop(host).wait()


class ProgramLauncher(Launcher):
    """Hosts of one program that take their settings from flags, with that program's commands and calls over HTTP."""

    def __init__(self, program: Path, folder: Path, base_port: int) -> None:
        super().__init__(folder, base_port)
        self.program = program

    def start_host(self, host: int, flags: list[str], variables: dict[str, str]) -> None:
        """Starts a host with a new log."""
        (self.folder / str(host)).mkdir(exist_ok=True)
        log = self.folder / f"{host}.log"
        log.unlink(missing_ok=True)
        listen = [f"--{name}-listen={address}" for name, address in self.listening(host).items()]
        self.launch(host, [self.program, "serve", f"--data-dir={host}", *listen, *flags], log, os.environ | variables)

    def run(self, line: str) -> None:
        variables = os.environ | {"TELEGRAFT_HOST": self.address(1)}
        command = [str(self.program), *line.split()]
        ran = subprocess.run(command, cwd=self.folder, env=variables, capture_output=True, text=True, check=False)
        if ran.returncode != 0:
            raise SystemExit(f"telegraft {line}: {ran.stderr}")

    def call(self, host: int, method: str, request: Json, metadata: dict[str, str], seconds: float = 10) -> Json:
        headers = {"content-type": "application/json"} | {f"telegraft-{key}": value for key, value in metadata.items()}
        try:
            with closing(http.client.HTTPConnection(self.address(host), timeout=seconds)) as connection:
                connection.request("POST", f"/{method}", json.dumps(request), headers)
                response = connection.getresponse()
                body = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise CallError(method) from error
        if response.status != http.HTTPStatus.OK:
            raise CallError(body)
        return dict(json.loads(body))
