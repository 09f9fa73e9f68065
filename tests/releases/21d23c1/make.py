#!/usr/bin/env python3
"""Has the release 21d23c1 write the data folders that tests/tests/migration opens.

    make.py PROGRAM MODULES [FIRST_PORT]

PROGRAM is that release's `telegraft`, and MODULES the folder with its chat.wasm and kv.wasm. Needs `zstd`.

For each cluster, NAME.tar.zst gets `host-N/host.toml` and `host-N/data`, and NAME.json what the cluster had answered.
"""

import io
import json
import shutil
import signal
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
import time
from base64 import b64encode
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
PATIENCE_S = 120


def until(condition: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > end:
            raise TimeoutError
        time.sleep(0.1)


class Cluster:
    """Hosts of the release, each in its own folder, and the answers that they have given."""

    def __init__(self, program: Path, folder: Path, count: int, port: int) -> None:
        self.program, self.folder = program, folder
        self.ports = {host: port + 10 * (host - 1) for host in range(1, count + 1)}
        self.hosts: dict[int, subprocess.Popen[bytes]] = {}
        self.sessions: list[dict[str, Any]] = []

    def start(self) -> None:
        listed = ",".join(f"{host}=127.0.0.1:{port}/127.0.0.1:{port + 1}" for host, port in self.ports.items())
        for host, port in self.ports.items():
            own = self.folder / f"host-{host}"
            own.mkdir()
            flags = ["--cluster=old", f"--host-id={host}", f"--hosts={listed}", "--machine-digest-interval=200ms"]
            flags += [f"--{name}-listen=127.0.0.1:{port + i}" for i, name in enumerate(["client", "peer", "http"])]
            (own / "host.toml").write_bytes(subprocess.check_output([self.program, "config", *flags]))
            serve = [str(self.program), "serve", "--config=host.toml"]
            self.hosts[host] = subprocess.Popen(serve, cwd=own, stderr=subprocess.DEVNULL)
        until(lambda: self.run("status").returncode == 0)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [str(self.program), "--json", "--timeout=60s", f"--host=127.0.0.1:{self.ports[1]}", *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def ask(self, *arguments: str) -> Any:
        ran = self.run(*arguments)
        if ran.returncode != 0:
            raise RuntimeError(f"{arguments}: {ran.stderr}")
        return json.loads(ran.stdout)

    def chat(self, method: str, **request: str) -> Any:
        return self.ask("request", f"chat.v1.Chat/{method}", json.dumps(request))["reply"]

    def kv(self, method: str, **request: str) -> None:
        """Writes in a session, and records the reply or the rejection."""
        session = ["--client-id=old", f"--request-id={len(self.sessions) + 1}"]
        arguments = ["request", f"kv.v1.Kv/{method}", json.dumps(request), *session]
        ran = self.run(*arguments)
        answer = json.loads(ran.stdout or ran.stderr)
        if "error" in answer and answer["error"]["code"] != "FAILED_PRECONDITION":
            raise RuntimeError(f"{arguments}: {ran.stderr}")
        self.sessions.append({"arguments": arguments, "answer": answer})

    def write_keys(self, key: str) -> None:
        """A new key, one whose version counts all such calls, and a write that is rejected."""
        value = b64encode(f"{key} \0 \u00e4".encode()).decode()
        self.kv("Put", key=key, value=value)
        self.kv("Put", key="count", value=value)
        self.kv("CompareAndSet", key=key, value=value)

    def query(self, method: str, **request: str) -> dict[str, Any]:
        arguments = ["query", method, json.dumps(request), "--consistency=linearizable"]
        return {"arguments": arguments, "reply": self.ask(*arguments)["reply"]}

    def machines(self) -> list[Any]:
        hosts = json.loads(self.run("status").stdout)["hosts"]
        return [host["machines"][0] for host in hosts if host["reachable"]]

    def settle(self, index: int) -> None:
        """Waits until the running hosts have applied their logs, and have compared their effects at `index` or later."""

        def is_settled(machine: Any) -> bool:
            return bool(machine["applied_index"] == machine["last_index"] and machine["verified_index"] >= index)

        until(lambda: all(is_settled(machine) for machine in self.machines()))

    def machine_folder(self, host: int) -> Path:
        return self.folder / f"host-{host}/data/machine"

    def rows(self) -> dict[str, list[str]]:
        """All rows of the modules' tables, by the statement that reads them."""
        self.settle(0)
        found = {}
        with closing(sqlite3.connect(f"file:{self.machine_folder(1)}/machine.db?mode=ro", uri=True)) as database:
            tables = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB '_telegraft_*' ORDER BY 1"
            for (table,) in database.execute(tables).fetchall():
                columns = [f'quote("{column[1]}")' for column in database.execute(f"PRAGMA table_info({table})")]
                select = "SELECT " + " || ', ' || ".join(columns) + f" FROM {table} ORDER BY 1"
                found[select] = [row for (row,) in database.execute(select)]
        return found

    def save_database(self, host: int) -> None:
        """Copies a database as a later power loss may leave it: the release syncs its log, but not each commit."""
        self.settle(0)
        self.hosts[host].send_signal(signal.SIGSTOP)
        shutil.copytree(self.machine_folder(host), self.folder / f"saved-{host}")
        self.hosts[host].send_signal(signal.SIGCONT)

    def lose_power(self) -> None:
        for saved in self.folder.glob("saved-*"):
            machine = self.machine_folder(int(saved.name.removeprefix("saved-")))
            shutil.rmtree(machine)
            saved.rename(machine)

    def end(self, hosts: list[int], how: signal.Signals) -> None:
        for host in hosts:
            self.hosts[host].send_signal(how)
        for host in hosts:
            self.hosts.pop(host).wait()


def work(cluster: Cluster, modules: Path) -> dict[str, Any]:
    """Uses both modules. A third host misses most of it. Returns what a migrated cluster must have."""
    chat, kv = str(modules / "chat.wasm"), str(modules / "kv.wasm")
    cluster.ask("module", "activate", chat)
    alice, bob = (cluster.chat("CreateUser", name=name)["userId"] for name in ["alice", "bob"])
    room = cluster.chat("CreateChat", creatorId=alice, title="Caf\u00e9")["chatId"]
    cluster.chat("JoinChat", userId=bob, chatId=room)
    cluster.chat("SendMessage", userId=alice, chatId=room, content="before the kept state")
    cluster.ask("machine", "limits", "--set=rows=5000")
    kept = cluster.rows()
    cluster.ask("module", "activate", kv)
    cluster.write_keys("a")
    if 3 in cluster.hosts:
        cluster.run("cluster", "transfer-leader", "--to=1")
        cluster.end([3], signal.SIGKILL)
        cluster.write_keys("b")
        cluster.save_database(1)
    cluster.write_keys("c")
    cluster.save_database(max(cluster.hosts))
    cluster.write_keys("d")
    cluster.ask("machine", "limits", "--set=reply_bytes=2MiB")
    cluster.ask("module", "activate", chat)
    cluster.chat("SendMessage", userId=bob, chatId=room, content="after the kept state")
    messages = cluster.query("chat.v1.Chat/GetMessages", userId=alice)
    activated = cluster.ask("module", "activate", kv)["index"]
    # A single host has no checkpoints.
    cluster.settle(activated if len(cluster.ports) > 1 else 0)
    cluster.write_keys("e")
    return {
        "ports": list(cluster.ports.values()),
        "rows": cluster.rows(),
        "kept_rows": kept,
        "keys": cluster.query("kv.v1.Kv/Scan"),
        "messages": messages,
        "sessions": cluster.sessions,
        "limits": cluster.ask("machine", "limits")["limits"],
        "history": cluster.ask("machine", "history")["entries"],
        "modules": cluster.ask("module", "list")["modules"],
    }


def pack(folder: Path, archive: Path) -> None:
    """Leaves out the compiled modules, which are a cache, and RocksDB's text logs."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for file in sorted(folder.glob("host-*/**/*")):
            if file.is_file() and file.parent.name != "modules" and not file.name.startswith("LOG"):
                content = file.read_bytes()
                if any(str(path).encode() + b"/" in content for path in [folder, HERE, Path.home()]):
                    raise RuntimeError(f"{file} has a path of this computer")
                entry = tarfile.TarInfo(str(file.relative_to(folder)))
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
    subprocess.run(["zstd", "-19", "--long=24", "-qfo", archive], input=packed.getvalue(), check=True)


def main() -> None:
    program, modules = Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve()
    port = int(sys.argv[3]) if len(sys.argv) > 3 else 7400
    for name, count, how in [
        ("one-host-stopped", 1, signal.SIGTERM),
        ("one-host-power-loss", 1, signal.SIGKILL),
        ("three-hosts-killed", 3, signal.SIGKILL),
        ("three-hosts-power-loss", 3, signal.SIGKILL),
    ]:
        with tempfile.TemporaryDirectory() as folder:
            cluster = Cluster(program, Path(folder), count, port)
            try:
                cluster.start()
                expected = work(cluster, modules)
            finally:
                cluster.end(list(cluster.hosts), how)
            if name.endswith("power-loss"):
                cluster.lose_power()
            pack(Path(folder), HERE / f"{name}.tar.zst")
        (HERE / f"{name}.json").write_text(json.dumps(expected, indent=1) + "\n")


if __name__ == "__main__":
    main()
