"""Clusters on loopback that serve etcd's protocol: hosts with the module, or a real etcd."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import grpc
from etcd_client import Client, messages
from launcher import CallError, ProgramLauncher

SETUP_SECONDS = 120
POLL_SECONDS = 0.02


class CheckError(Exception):
    """A check has found a fault."""


def require(condition: object, fault: str) -> None:
    if not condition:
        raise CheckError(fault)


def wait_for(what: str, attempt: Callable[[], object], seconds: float = SETUP_SECONDS) -> None:
    """Repeats an attempt until its result is true."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(CallError, grpc.RpcError):
            if attempt():
                return
        time.sleep(POLL_SECONDS)
    raise CheckError(f"waited {seconds} s in vain for {what}")


def report(line: str) -> None:
    print(f"  {line}", flush=True)


class Cluster(ProgramLauncher, ABC):
    """The processes of a cluster, and a client for each."""

    def __init__(self, program: Path, folder: Path, base_port: int, size: int) -> None:
        folder.mkdir(parents=True)
        super().__init__(program, folder, base_port)
        self.hosts = range(1, size + 1)
        self.clients = {host: Client(self.address(host)) for host in self.hosts}

    @abstractmethod
    def start_process(self, host: int) -> None:
        """Starts a host with the data that it has."""

    @abstractmethod
    def is_leader(self, host: int) -> bool: ...

    def initialize(self) -> None:
        """Prepares new hosts for clients. A real etcd needs nothing."""

    def swap_module(self) -> None:
        """Activates another build of the module. A real etcd has none."""

    def start(self) -> None:
        for host in self.hosts:
            self.start_process(host)
        self.initialize()
        self.wait_until_serving()

    def wait_until_serving(self) -> None:
        wait_for("all hosts to serve", lambda: all(self.clients[host].is_serving() for host in self.living))

    def restart_dead_hosts(self) -> None:
        for host in self.hosts:
            if host not in self.living:
                self.start_process(host)
        self.wait_until_serving()

    def kill_leader(self) -> int:
        leaders: list[int] = []

        def find_leader() -> bool:
            leaders[:] = [host for host in self.living if self.is_leader(host)]
            return len(leaders) == 1

        wait_for("a leader", find_leader)
        self.kill(leaders[0])
        return leaders[0]

    def urls(self) -> list[str]:
        return [f"http://{self.address(host)}" for host in self.hosts]


class ModuleCluster(Cluster):
    """Hosts of Telegraft with the etcd module."""

    def __init__(self, program: Path, folder: Path, base_port: int, size: int, module: Path | None) -> None:
        super().__init__(program, folder, base_port, size)
        self.module = module
        self.swaps = 0

    def start_process(self, host: int) -> None:
        listen = [f"--{name}-listen={address}" for name, address in self.listening(host).items()]
        peers = ",".join(self.address(peer, 1) for peer in self.hosts)
        command = [str(self.program), "serve", f"--data-dir={host}", *listen, "--join", peers]
        self.launch(host, command, self.folder / f"{host}.log")

    def is_leader(self, host: int) -> bool:
        status = self.call(host, "telegraft.v1.Cluster/Status", {}, {})
        machines = [machine for machine in status.get("machines", []) if machine["machine"] == "main"]
        return any(machine.get("leaderId") == status["hostId"] for machine in machines)

    def initialize(self) -> None:
        wait_for("the hosts to start", lambda: [self.is_leader(host) for host in self.hosts])
        self.run("cluster init")
        wait_for("a leader", lambda: any(self.is_leader(host) for host in self.hosts))
        if self.module is None:
            self.run("module example etcd")
        else:
            (self.folder / "etcd.wasm").write_bytes(self.module.read_bytes())
        self.run("module activate etcd.wasm")

    def swap_module(self) -> None:
        """A custom section gives the same code another digest. It has the id 0, its length, and a name."""
        self.swaps += 1
        name = f"swap-{self.swaps}".encode()
        section = bytes([0, len(name) + 1, len(name)]) + name
        (self.folder / "swapped.wasm").write_bytes((self.folder / "etcd.wasm").read_bytes() + section)
        self.run("module activate swapped.wasm")


class EtcdCluster(Cluster):
    """Members of a real etcd."""

    def start_process(self, host: int) -> None:
        client_url = f"http://{self.address(host)}"
        peer_url = f"http://{self.address(host, 1)}"
        members = ",".join(f"{peer}=http://{self.address(peer, 1)}" for peer in self.hosts)
        command = [
            str(self.program),
            f"--name={host}",
            f"--data-dir={host}",
            f"--listen-client-urls={client_url}",
            f"--advertise-client-urls={client_url}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster={members}",
        ]
        self.launch(host, command, self.folder / f"{host}.log")

    def is_leader(self, host: int) -> bool:
        status = self.clients[host].call(messages.StatusRequest())
        return bool(status.leader == status.header.member_id)
