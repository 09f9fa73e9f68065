#!/usr/bin/env python3
"""Upgrades a cluster of the previous release under load, and runs that release's programs against the new hosts.

PREVIOUS has the release's `telegraft`, `modules/` and `clients`, as the script `build` leaves them.
"""

import argparse
import hashlib
import json
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Any

from hosts import ENVIRONMENT, HTTP, PATIENCE_S, Cluster, Failed, Program, ensure, until

TABLES = '[machine]\ndigest_interval = "1s"\n[backups]\nfolder = "backups"\nlog_interval = "1s"\n'
# The machines with the key-value module, and their numbers of replicas.
MACHINES = {"main": 3, "orders": 3, "orders/eu": 3, "solo": 1}
WRITERS_PER_MACHINE = 2
LANGUAGES = ["rust", "python", "javascript", "typescript"]
PROJECT = """name = "desk"
page.folder = "page"
machines.front.module = "desk.wasm"
machines."team/*".module = "desk.wasm"
machines."team/a" = {}
"""
# Commands that only read, so that both programs can run them.
READS = """
status --digest
cluster hosts
machine list
machine limits
machine limits --defaults
machine history
machine events
machine alarms --machine signals
module list
module inspect kv.wasm
call Get '{"key": "a"}' --consistency linearizable
query kv.v1.Kv/Scan '{"limit": 1}'
sql --schema
sql 'SELECT 1 AS one'
watch --machine signals --after 0 --count 1
token list
role list
grant list
signer list
webhook list
whoami
audit --last 2
backup inspect cluster.tar
backup verify cluster.tar
backup list backups/main
"""
WRITES = """
call Put '{"key": "a", "value": "YQ=="}'
request kv.v1.Kv/Put '{"key": "b"}' --client-id old --request-id 1
machine create new --from main
machine limits --machine new --set fuel=500000000
machine events --machine new --age 7d
module activate beacon.wasm --machine new --dry-run
module activate beacon.wasm --machine new
module rollback --machine new --discard-since-activation --yes
module prune --machine new --rollbacks 0
machine snapshot new
machine rename new newer
cluster transfer-leader
role set analyst --permissions read,sql
token create ada --role analyst
grant set billing --role write
webhook create idle http://ENDPOINT/ --topic never
backup cluster.tar
restore cluster.tar --machine orders --into restored
machine drop newer --yes
debug bundle
"""


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


class Writer(threading.Thread):
    """Writes one key again and again, in a session. The key's version counts how often writes were applied."""

    def __init__(self, cluster: Cluster, machine: str, number: int) -> None:
        super().__init__(daemon=True)
        self.cluster, self.machine, self.key, self.turn = cluster, machine, f"writer-{number}", number
        self.acknowledged, self.longest_s, self.is_stopped = 0, 0.0, False
        self.failure: BaseException | None = None
        # Held during a write.
        self.writing = threading.Lock()

    def run(self) -> None:
        try:
            while not self.is_stopped:
                with self.writing:
                    begun, number = time.monotonic(), self.acknowledged + 1
                    version = until(f"write {number} of {self.machine}", lambda: self.attempt(number))
                    ensure(version == number, f"write {number} of {self.key} in {self.machine} has version {version}")
                    self.acknowledged, self.longest_s = number, max(self.longest_s, time.monotonic() - begun)
                time.sleep(0.005)
        except Exception as failure:  # noqa: BLE001 - the main thread raises it
            self.failure = failure

    def attempt(self, number: int) -> int:
        self.turn += 1
        host = self.cluster.address(self.cluster.ids[self.turn % len(self.cluster.ids)])
        headers = {"content-type": "application/json", "telegraft-machine": self.machine}
        headers |= {"telegraft-client-id": self.key, "telegraft-request-id": str(number)}
        put = urllib.request.Request(f"http://{host}/kv.v1.Kv/Put", json.dumps({"key": self.key}).encode(), headers)
        try:
            with HTTP.open(put, timeout=PATIENCE_S) as reply:
                return int(json.load(reply)["version"])
        except urllib.error.HTTPError as error:
            refusal = f"{host} has answered a write to {self.machine} with {error.read()!r}"
            # Clients retry only calls that were unavailable, late, or too many.
            raise (Failed if error.code in (429, 503, 504) else RuntimeError)(refusal) from None
        except HTTPException as error:
            raise Failed(repr(error)) from None


def wait_for_writes(writers: list[Writer]) -> None:
    for writer, before in [(writer, writer.acknowledged) for writer in writers]:
        until("more writes", lambda: writer.failure is not None or writer.acknowledged >= before + 10, 2 * PATIENCE_S)
        if writer.failure:
            raise writer.failure


def wait_for_comparison(cluster: Cluster) -> None:
    """Whatever their releases, the replicas that serve a machine must compare its last write."""
    index = cluster.ask("call", "Put", '{"key": "last"}', "--machine", "quiet")["index"]

    def is_compared() -> bool:
        replicas = [one for host in cluster.ask("status", "--machine", "quiet")["hosts"] for one in host["machines"]]
        serving = [one for one in replicas if one["machine"] == "quiet" and not one["halted"]]
        return len(serving) > 1 and all(one["verified_index"] >= index for one in serving)

    until("a comparison of the replicas", is_compared)


def create_machines(cluster: Cluster) -> None:
    cluster.create()
    until("a backup", lambda: cluster.program.run("backup", "list", "backups/main"))
    cluster.ask("module", "activate", "kv.wasm")
    for machine, replicas in list(MACHINES.items())[1:]:
        cluster.ask("machine", "create", machine, "--from", "main", "--replicas", replicas)
    cluster.ask("machine", "create", "quiet", "--from", "main")
    cluster.ask("machine", "create", "signals", "--module", "beacon.wasm")
    steps = [{"emit": {"topic": "before"}}, {"setAlarm": {"name": "late", "inUs": 10**12}}]
    cluster.ask("call", "Run", json.dumps({"steps": steps}), "--machine", "signals")


def deploy(cluster: Cluster, program: Program, version: str, *flags: str) -> Any:
    """Deploys a version of a project, or returns to it with `flags`. The machines and the page must then have it."""
    folder = program.folder / "desk"
    # An empty custom section, whose name is the version.
    module = (program.folder / "echo.wasm").read_bytes() + b"\0\2\1" + version.encode()
    if not flags:
        (folder / "page").mkdir(parents=True, exist_ok=True)
        (folder / "telegraft.toml").write_text(PROJECT)
        (folder / "page/index.html").write_text(version)
        (folder / "desk.wasm").write_bytes(module)
    printed = cluster.ask("deploy", "desk", *flags, program=program)

    def is_served() -> bool:
        digests = [one["digest"] for machine in ("front", "team/a") for one in modules_of(cluster, machine)]
        request = urllib.request.Request(f"http://{cluster.address(1)}/", headers={"host": "desk.localhost"})
        with HTTP.open(request, timeout=PATIENCE_S) as page:
            return bool(page.read().decode() == version) and digests == [hashlib.sha256(module).hexdigest()] * 2

    until(f"version {version} after {program.path} deploy {flags}", is_served)
    return printed


def deploy_in_turns(cluster: Cluster, new: Program) -> None:
    """Each command line rolls back what the other has deployed. The project has version A before and afterward."""
    printed = []
    for one, other in [(cluster.program, new), (new, cluster.program)]:
        printed.append(set(keys(deploy(cluster, one, "B"))))
        deploy(cluster, other, "A", "--rollback")
    ensure(printed[0] <= printed[1], f"`telegraft --json deploy` no longer prints {sorted(printed[0] - printed[1])}")


class Exchange:
    """A machine whose snapshot, with a kept state, goes to one host from hosts of the other release."""

    def __init__(self, cluster: Cluster, machine: str, receiver: int) -> None:
        self.cluster, self.machine, self.receiver = cluster, machine, receiver
        cluster.ask("machine", "create", machine, "--from", "main")
        self.group = next(one["group"] for one in cluster.ask("machine", "list")["machines"] if one["name"] == machine)
        self.log, self.logged = cluster.program.folder / f"host-{receiver}/host.log", 0

    def at(self, host: int, *arguments: str) -> Any:
        flags = ["--json", f"--host={self.cluster.address(host)}", f"--timeout={PATIENCE_S:.0f}s"]
        run = lambda: self.cluster.program.run(*flags, "--machine", self.machine, *arguments)
        return json.loads(until(" ".join(arguments), run))

    def gauge(self, host: int, name: str) -> int:
        page = self.cluster.page(host, "/metrics")
        found = re.search(rf'^{name}{{machine="{self.machine}"}} (\d+)', page, re.MULTILINE)
        if not found:
            raise Failed(f"host {host} has no {name} of {self.machine}")
        return int(found[1])

    def arrivals(self) -> list[str]:
        """The log's lines about the states that the receiver has fetched since it fell behind."""
        lines = self.log.read_text()[self.logged :].splitlines()
        return [line for line in lines if f" has arrived group={self.group} " in line]

    def send(self, program: Program) -> None:
        """Compacts the log beyond the stopped receiver, and starts it. It installs a snapshot, and may then wait."""
        senders, self.logged = list(self.cluster.living), len(self.log.read_text())
        missed = self.at(senders[0], "call", "Put", '{"key": "kept", "value": "YQ=="}')["index"]
        self.at(senders[0], "module", "activate", "beacon.wasm")
        for _ in range(2):
            written = self.at(senders[0], "sql", "--write", "DELETE FROM pairs")["index"]
            # Each sender's snapshot has the last write. Otherwise a receiver with another engine would need a later state.
            for host in senders:
                until("the write", lambda: self.gauge(host, "telegraft_applied_index") >= written)
                self.at(host, "machine", "snapshot")
        # A log is compacted only when its archive has the entries.
        for host in senders:
            until("a compacted log", lambda: self.gauge(host, "telegraft_raft_first_index") > missed)
        self.cluster.start(self.receiver, program)
        until("a snapshot", lambda: any("a snapshot has arrived" in line for line in self.arrivals()))
        until("its installation", lambda: self.gauge(self.receiver, "telegraft_applied_index") >= written)
        say(f"host {self.receiver} has installed a snapshot of the other release")

    def roll_back(self) -> None:
        """Returns to the kept state that came with the snapshot. The receiver must serve the machine by now."""
        self.at(self.receiver, "module", "rollback", "--discard-since-activation", "--yes")
        got = self.at(self.receiver, "call", "Get", '{"key": "kept"}', "--consistency", "linearizable")
        ensure(got["reply"].get("value") == "YQ==", f"the kept state has {got}")
        until("the rollback", lambda: self.gauge(self.receiver, "telegraft_applied_index") >= got["index"])
        ensure(len(self.arrivals()) == 1, f"another state has replaced the snapshot: {self.arrivals()}")
        say(f"host {self.receiver} has rolled back to the kept state of that snapshot")


def upgrade(cluster: Cluster, new: Program, exchanges: bool) -> None:
    """Follows the steps in docs/operating/upgrade.md."""
    first, second, last = cluster.ids
    to_new, to_old = Exchange(cluster, "to-new", first), Exchange(cluster, "to-old", last)
    writers = [Writer(cluster, machine, number) for machine in MACHINES for number in range(WRITERS_PER_MACHINE)]
    alone = [writer for writer in writers if MACHINES[writer.machine] == 1]
    for writer in writers:
        writer.start()
    wait_for_writes(writers)

    def stop(host: int) -> None:
        for writer in alone:
            writer.writing.acquire()
        cluster.stop(host)
        for writer in alone:
            writer.writing.release()

    for host in cluster.ids:
        say(f"upgrading host {host}, after {sum(writer.acknowledged for writer in writers)} writes")
        if exchanges and host == last:
            stop(host)
            to_old.send(cluster.program)
            cluster.wait_until_healthy()
        stop(host)
        if exchanges and host == first:
            to_new.send(new)
        else:
            cluster.start(host, new)
        cluster.wait_until_healthy()
        wait_for_writes(writers)
        wait_for_comparison(cluster)
        # With another engine, an upgraded host serves only when most hosts are upgraded.
        if exchanges and host == second:
            to_new.roll_back()
        if exchanges and host == last:
            to_old.roll_back()
    for writer in writers:
        writer.is_stopped = True
    for writer in writers:
        writer.join()
        ensure(writer.failure is None, writer.failure)
    check_versions(cluster, new, writers)
    check_archive(cluster, new, [writer for writer in writers if writer.machine == "main"])
    longest_s, writes = max(writer.longest_s for writer in writers), sum(writer.acknowledged for writer in writers)
    say(f"each of {writes} acknowledged writes was applied once; the slowest took {longest_s:.1f} s")


def check_versions(cluster: Cluster, new: Program, writers: list[Writer]) -> None:
    until("equal replicas", lambda: cluster.ask("status", "--digest", program=new))
    for host in cluster.ids:
        for writer in writers:
            get = ["call", "Get", json.dumps({"key": writer.key}), "--consistency", "linearizable"]
            got = until("a read", lambda: new.run(f"--host={cluster.address(host)}", *get, "--machine", writer.machine))
            version = int(json.loads(got)["version"])
            ensure(version == writer.acknowledged, f"{writer.machine}: {version} of {writer.acknowledged} writes")
    engines = {module["engine"] for name in [*MACHINES, "signals"] for module in modules_of(cluster, name)}
    ensure(len(engines) == 1, f"the machines run on several engines: {engines}")
    say(f"all machines run on [{engines.pop()}]")


def modules_of(cluster: Cluster, machine: str) -> list[dict[str, Any]]:
    return [module for module in cluster.ask("module", "list", "--machine", machine)["modules"] if module["active"]]


def shares_backups(cluster: Cluster) -> bool:
    """Whether the hosts write backups that share data. They do so in a folder that was new to a release of level 12 or later."""
    return (cluster.program.folder / "backups/_cluster/shared-files").exists()


def check_archive(cluster: Cluster, new: Program, writers: list[Writer]) -> None:
    """Replays the entries of both releases from the first backup."""
    index = cluster.ask("call", "Put", '{"key": "last"}')["index"]
    archived = lambda: json.loads(new.run("--json", "backup", "list", "backups/main"))["ranges"][0]
    until("the last write in the archive", lambda: archived()["to"]["index"] >= index)
    later = archived()["backups"][1:]
    # The newest entries may be only in bundles.
    bundle_folders = [folder.name for folder in (new.folder / "backups").glob("_log-*")]
    # Shared backups and segments have their modules in `_cluster`.
    for name in (*bundle_folders, "main", "_cluster"):
        left_out = shutil.ignore_patterns(*later, "unf*")
        shutil.copytree(new.folder / "backups" / name, new.folder / "archive" / name, ignore=left_out)
    ran = new.attempt(f"--host={cluster.address(1)}", "restore", "archive/main", "--at", index, "--into", "replayed")
    ensure(ran.returncode == 0 and "warning" not in ran.stderr, ran)
    for writer in writers:
        get = ["call", "Get", json.dumps({"key": writer.key}), "--machine", "replayed", "--consistency", "linearizable"]
        version = int(until("a read", lambda: cluster.ask(*get))["reply"]["version"])
        ensure(version == writer.acknowledged, f"the archive has {version} of {writer.acknowledged} writes")


def keys(value: Any, path: str = "") -> Iterator[str]:
    """The paths of all keys in a JSON document."""
    for key, inner in value.items() if isinstance(value, dict) else []:
        yield f"{path}.{key}"
        yield from keys(inner, f"{path}.{key}")
    for inner in value if isinstance(value, list) else []:
        yield from keys(inner, path)


def check_commands(cluster: Cluster, new: Program) -> None:
    """Runs the old command line. The new one must print all keys that the old one prints."""
    for line in WRITES.strip().replace("ENDPOINT", cluster.address(1, 2)).splitlines():
        cluster.ask(*shlex.split(line))
    for line in READS.strip().splitlines():
        old = until(line, lambda: cluster.ask(*shlex.split(line)))
        gone = set(keys(old)) - set(keys(until(line, lambda: cluster.ask(*shlex.split(line), program=new))))
        ensure(not gone, f"`telegraft --json {line}` no longer prints {sorted(gone)}")


def check_modules(cluster: Cluster, new: Program, languages: list[str]) -> None:
    """Has the old program create and build a project in each language. The new one must run, test, build and update it."""
    old = cluster.program
    for language in languages:
        say(f"a module in {language}")
        name = f"poll-{language}"
        old.run("module", "new", name, "--language", language)
        old.run("module", "build", name)
        cluster.ask("machine", "create", name, "--replicas", "1")
        old.run(f"--host={cluster.address(1)}", "module", "activate", f"{name}/{name}.wasm", "--machine", name)
        call = lambda method, request: cluster.ask("call", method, json.dumps(request), "--machine", name)["reply"]
        poll = call("CreatePoll", {"question": "Tea or coffee?", "options": ["tea", "coffee"]})["pollId"]
        call("Vote", {"pollId": poll, "voter": "ada", "option": 1})
        options = call("GetPoll", {"pollId": poll})["options"]
        ensure([int(option.get("votes", 0)) for option in options] == [0, 1], options)
        new.run("module", "test", f"{name}/{name}.wasm", "--scenario", f"{name}/scenarios/poll.toml", "--seeds", "1")
        new.run("module", "build", name)
        new.run("module", "update", name)
        new.run("module", "build", name)
        new.run("module", "test", f"{name}/{name}.wasm", "--scenario", f"{name}/scenarios/poll.toml", "--seeds", "1")


def check_clients(previous: Path, new: Program) -> None:
    """Runs the release's own test of its libraries, with its command line and its stubs. Only the hosts are new."""
    mixed = new.folder / "telegraft"
    programs = [shlex.quote(str(path)) for path in (new.path, previous / "telegraft")]
    mixed.write_text('#!/bin/sh\nif [ "$1" = serve ]; then exec {} "$@"; fi\nexec {} "$@"\n'.format(*programs))
    mixed.chmod(0o755)
    ran = subprocess.run([previous / "clients"], env=ENVIRONMENT | {"TELEGRAFT_BIN": str(mixed)}, check=False)
    ensure(ran.returncode == 0, "the client libraries of the previous release fail with the new hosts")


def check(previous: Path, new: Program, port: int, skipped: list[str]) -> None:
    (new.folder / "backups").mkdir()
    shutil.copytree(previous / "modules", new.folder, dirs_exist_ok=True)
    with Cluster(Program(previous / "telegraft", new.folder), 3, port, TABLES) as cluster:
        create_machines(cluster)
        deploys = "projects" not in skipped and cluster.program.attempt("deploy", "--help").returncode == 0
        if deploys:
            say("both command lines deploy to the previous hosts")
            deploy(cluster, new, "A")
            deploy_in_turns(cluster, new)
            deploy(cluster, cluster.program, "B")
        shared_before = shares_backups(cluster)
        upgrade(cluster, new, "snapshots" not in skipped)
        ensure(shares_backups(cluster) == shared_before, "the upgrade has changed the form of the backups in their folder")
        if deploys:
            say("both command lines deploy to the new hosts")
            until("revisions", lambda: cluster.ask("deploy", "desk", "--status", program=new))
            deploy(cluster, new, "A", "--rollback")
            deploy_in_turns(cluster, new)
        if "commands" not in skipped:
            say("the previous command line")
            check_commands(cluster, new)
        check_modules(cluster, new, [language for language in LANGUAGES if language not in skipped])
        for host in cluster.ids:
            cluster.stop(host)
    if "clients" not in skipped:
        say("the previous client libraries")
        check_clients(previous, new)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("previous", type=Path, metavar="PREVIOUS")
    parser.add_argument("program", type=Path, metavar="PROGRAM", help="the new program")
    parser.add_argument("--port", type=int, default=17400, help="the first of nine free ports")
    parts = ["snapshots", "projects", "commands", *LANGUAGES, "clients"]
    parser.add_argument("--skip", nargs="+", default=[], choices=parts)
    arguments = parser.parse_args()
    previous, skipped = arguments.previous.absolute(), arguments.skip
    if "clients" not in skipped and not (previous / "clients").exists():
        parser.error(f"{previous} lacks `clients`, the test of its libraries: build it from git, or add --skip clients")
    folder = Path(tempfile.mkdtemp(prefix="telegraft-upgrade-"))
    try:
        check(previous, Program(arguments.program, folder), arguments.port, skipped)
    except Failed as failure:
        print(f"{failure}\nThe files are kept in {folder}.", file=sys.stderr)
        return 1
    shutil.rmtree(folder)
    say(f"passed, without: {', '.join(skipped)}" if skipped else "passed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
