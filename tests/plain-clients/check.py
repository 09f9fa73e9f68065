#!/usr/bin/env python3
"""Runs the Go and the Java client of docs/clients/plain-grpc.md against three hosts, and kills one leader after the other.

Each write has a key of its own, so a key's version counts how often the write was applied. The check fails if a call fails, or if
a write is lost or applied twice. The clients are built with Debian's packages of gRPC, which `make plain-clients-check` installs.
"""

import argparse
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from healing import until
from launcher import ProgramLauncher

HERE = Path(__file__).resolve().parent
PROTO = HERE.parent.parent / "proto"
HOSTS = (1, 2, 3)
PATIENCE_SECONDS = 120
WRITES_BETWEEN_KILLS = 300
JARS = [
    *(f"grpc-{name}" for name in ["api", "context", "core", "netty", "protobuf", "protobuf-lite", "stub"]),
    *(f"netty-{name}" for name in ["buffer", "codec", "codec-http", "codec-http2", "common", "handler", "handler-proxy"]),
    *(f"netty-{name}" for name in ["resolver", "transport"]),
    *["geronimo-annotation-1.3-spec", "gson", "guava", "perfmark-api", "protobuf"],
]
# Debian's Go libraries are no modules, and its gRPC 1.33 retries only with this variable.
GO_VARIABLES = {"GO111MODULE": "off", "CGO_ENABLED": "0", "GRPC_GO_RETRY": "on"}


def generate_stubs(*flags: str) -> None:
    subprocess.run(["protoc", f"--proto_path={PROTO}", *flags, "kv/v1/kv.proto"], check=True)


def build_go(folder: Path) -> list[str]:
    """Builds the client, and returns its command."""
    sources = folder / "src/plainclient"
    shutil.copytree(HERE / "go", sources)
    options = f"Mkv/v1/kv.proto=plainclient/kv:{folder / 'src'}"
    generate_stubs(f"--go_out={options}", f"--go-grpc_out={options}")
    variables = os.environ | GO_VARIABLES | {"GOPATH": f"{folder}:/usr/share/gocode"}
    subprocess.run(["go", "build", "-o", folder / "load"], cwd=sources, env=variables, check=True)
    return [str(folder / "load")]


def build_java(folder: Path) -> list[str]:
    """Builds the client, and returns its command."""
    shutil.copytree(HERE / "java", folder)
    plugin = f"--plugin=protoc-gen-grpc-java={shutil.which('grpc_java_plugin')}"
    generate_stubs(plugin, f"--java_out={folder}", f"--grpc-java_out={folder}")
    class_path = ":".join([str(folder), *(f"/usr/share/java/{name}.jar" for name in JARS)])
    subprocess.run(["javac", "-cp", class_path, *folder.rglob("*.java")], check=True)
    return ["java", "-cp", class_path, "Load"]


class Cluster(ProgramLauncher):
    """Three hosts whose machine `main` has the module kv."""

    def start(self) -> None:
        for host in HOSTS:
            self.start_member(host)
        until("the hosts", lambda: all(self.call(host, "telegraft.v1.Cluster/Status", {}, {}) for host in HOSTS), PATIENCE_SECONDS)
        self.run("cluster init")
        self.leader()
        self.run("module example kv --out kv.wasm")
        self.run("module activate kv.wasm --timeout 2m")

    def start_member(self, host: int) -> None:
        self.start_host(host, ["--join", ",".join(self.address(member, 1) for member in HOSTS)], {})

    def leader(self) -> int:
        """Waits until all hosts vote and follow one leader, and returns that."""

        def find() -> int | None:
            statuses = {host: self.call(host, "telegraft.v1.Cluster/Status", {}, {}) for host in HOSTS}
            machines = [(status.get("machines") or [{}])[0] for status in statuses.values()]
            if any(len(machine.get("voters", [])) < len(HOSTS) for machine in machines):
                return None
            leaders = {machine.get("leaderId") for machine in machines}
            return next((host for host, status in statuses.items() if leaders == {status["hostId"]}), None)

        return int(until("a leader", find, PATIENCE_SECONDS))

    def versions(self, prefix: str) -> dict[str, int]:
        found: dict[str, int] = {}
        request = {"prefix": prefix, "limit": 1000}
        while True:
            page = self.call(self.leader(), "kv.v1.Kv/Scan", request, {"consistency": "linearizable"})
            found |= {item["key"]: int(item["version"]) for item in page.get("items", [])}
            if not page.get("nextPageToken"):
                return found
            request["pageToken"] = page["nextPageToken"]


def wait_for_writes(client: subprocess.Popen[bytes], output: Path) -> None:
    wanted = output.read_text().count("\n") + WRITES_BETWEEN_KILLS
    until("more writes", lambda: client.poll() is not None or output.read_text().count("\n") >= wanted, PATIENCE_SECONDS)
    if client.poll() is not None:
        raise SystemExit("a call has failed")


def check(cluster: Cluster, language: str, command: list[str], kills: int) -> None:
    output = cluster.folder / f"{language}.keys"
    arguments = [str(HERE / "service-config.json"), *(cluster.address(host) for host in HOSTS)]
    variables = os.environ | GO_VARIABLES
    # Leaving the block closes the client's input, and waits for its end.
    with (
        output.open("wb") as keys,
        subprocess.Popen([*command, *arguments], env=variables, stdin=subprocess.PIPE, stdout=keys) as client,
    ):
        for _ in range(kills):
            wait_for_writes(client, output)
            leader = cluster.leader()
            cluster.kill(leader)
            wait_for_writes(client, output)
            cluster.start_member(leader)
            cluster.leader()
    if client.returncode != 0:
        raise SystemExit("a call has failed")

    acknowledged = set(output.read_text().split())
    versions = cluster.versions(f"{language}/")
    if repeated := [key for key, version in versions.items() if version != 1]:
        raise SystemExit(f"{language}: {len(repeated)} writes were applied more than once, such as {repeated[0]}")
    if differing := acknowledged ^ versions.keys():
        raise SystemExit(f"{language}: {len(differing)} writes were lost or not acknowledged, such as {differing.pop()}")
    print(f"{language}: {len(acknowledged)} writes, each applied once, while {kills} leaders were killed", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the program `telegraft`")
    parser.add_argument("--kills", type=int, default=5, help="for each client")
    parser.add_argument("--base-port", type=int, default=7660)
    asked = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="telegraft-plain-clients-") as folder,
        Cluster(asked.program.resolve(), Path(folder), asked.base_port) as cluster,
    ):
        commands = {"go": build_go(Path(folder, "go")), "java": build_java(Path(folder, "java"))}
        cluster.start()
        for language, command in commands.items():
            check(cluster, language, command, asked.kills)


if __name__ == "__main__":
    main()
