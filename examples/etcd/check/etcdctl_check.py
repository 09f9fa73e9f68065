"""Runs etcdctl's `lock`, `elect`, `watch` and `lease keep-alive`, across failovers and swaps of the module."""

import base64
import json
import math
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import grpc
from etcd_client import messages
from etcd_clusters import Cluster, report, require, wait_for
from launcher import Launcher

TTL_SECONDS = 10
# A candidate that fails at a bad moment leaves its key behind, and `etcdctl elect` always asks for a TTL of 60 s.
HANDOVER_SECONDS = 90
CONTENDERS = 3
PAUSE_SECONDS = 2
TICK_SECONDS = 0.02


class Etcdctl(Launcher):
    """Processes of etcdctl, by their numbers. Each writes its output to a file."""

    def __init__(self, program: Path, cluster: Cluster) -> None:
        super().__init__(cluster.folder, cluster.base_port)
        self.program = program
        self.urls = cluster.urls()
        self.started = 0

    def start(self, arguments: list[str], urls: list[str] | None = None) -> int:
        self.started += 1
        command = [str(self.program), f"--endpoints={','.join(urls or self.urls)}", *arguments]
        self.launch(self.started, command, self.log(self.started), env={"ETCDCTL_API": "3"})
        return self.started

    def log(self, process: int) -> Path:
        return self.folder / f"etcdctl-{process}.log"

    def lines(self, process: int) -> list[str]:
        """The complete lines of the output, with those of stderr."""
        return self.log(process).read_text().split("\n")[:-1]

    def is_running(self, process: int) -> bool:
        return self.living[process].poll() is None


class Contest:
    """Contenders for one lock or election. Each prints its key when it wins, and lets go when it is interrupted.

    Only this class interrupts them, so it knows that two are holders at once if both have printed their keys.
    """

    def __init__(self, etcdctl: Etcdctl, name: str, arguments: list[str], hold_seconds: float) -> None:
        self.etcdctl = etcdctl
        self.name = name
        self.arguments = arguments
        self.hold_seconds = hold_seconds
        self.contenders: list[int] = []
        self.interrupted_holders: list[int] = []
        self.held_since: float | None = None
        self.holders = 0
        self.failed_contenders = 0

    def printed_lease(self, contender: int) -> str | None:
        """A winner's key is the contest's name, a slash, and the winner's lease in hexadecimal."""
        prefix = f"{self.name}/"
        keys = [line for line in self.etcdctl.lines(contender) if line.startswith(prefix)]
        return keys[0].removeprefix(prefix) if keys else None

    def has_won(self, contender: int) -> bool:
        return self.printed_lease(contender) is not None

    def tick(self) -> None:
        self.finish_releases()
        self.replace_failed_contenders()
        winners = [contender for contender in self.contenders if self.has_won(contender)]
        require(len(winners) <= 1, f"the processes {winners} of etcdctl hold {self.name} at once")
        if not winners:
            return
        if self.held_since is None:
            self.held_since = time.monotonic()
            self.holders += 1
        elif time.monotonic() - self.held_since > self.hold_seconds:
            self.etcdctl.living[winners[0]].send_signal(signal.SIGINT)
            self.contenders.remove(winners[0])
            self.interrupted_holders.append(winners[0])
            self.held_since = None

    def finish_releases(self) -> None:
        """Revokes the lease of a holder whose release has failed, so that the contest does not rest for a whole TTL."""
        for holder in list(self.interrupted_holders):
            if not self.etcdctl.is_running(holder):
                self.interrupted_holders.remove(holder)
                if self.etcdctl.living.pop(holder).returncode != 0:
                    self.etcdctl.start(["lease", "revoke", str(self.printed_lease(holder))])

    def replace_failed_contenders(self) -> None:
        """etcdctl gives up if a write fails, as the one in flight does when its host is killed."""
        for contender in list(self.contenders):
            if not self.etcdctl.is_running(contender):
                require(not self.has_won(contender), f"a holder has lost {self.name}: {self.etcdctl.lines(contender)}")
                self.contenders.remove(contender)
                self.failed_contenders += 1
        while len(self.contenders) < CONTENDERS:
            self.contenders.append(self.etcdctl.start(self.arguments))


class Workload:
    """All clients of one run."""

    def __init__(self, cluster: Cluster, etcdctl: Etcdctl) -> None:
        self.cluster = cluster
        self.etcdctl = etcdctl
        ttl = f"--ttl={TTL_SECONDS}"
        self.kept_lock = Contest(etcdctl, "kept-lock", ["lock", ttl, "kept-lock"], math.inf)
        self.contests = [
            Contest(etcdctl, "busy-lock", ["lock", ttl, "busy-lock"], 0.3),
            Contest(etcdctl, "election", ["elect", "election", "proposal"], 0.7),
            self.kept_lock,
        ]
        # These watch all keys, so they must see every revision. One can move to another host, and the others cannot.
        watch = ["watch", "--write-out=json", "--prefix", "--rev=1", ""]
        self.watchers = [etcdctl.start(watch, urls) for urls in [etcdctl.urls, *([url] for url in etcdctl.urls)]]
        self.lease = cluster.clients[1].call(messages.LeaseGrantRequest(ttl=TTL_SECONDS)).id
        self.renewer = etcdctl.start(["lease", "keep-alive", f"{self.lease:x}"])
        self.acknowledged_puts: dict[int, bytes] = {}
        self.is_writing = True

    def write(self) -> None:
        """Puts numbered values through each host in turn."""
        number = 0
        while self.is_writing:
            number += 1
            client = self.cluster.clients[number % len(self.cluster.hosts) + 1]
            request = messages.PutRequest(key=b"data/%d" % (number % 10), value=b"%d" % number)
            with suppress(grpc.RpcError):
                self.acknowledged_puts[client.call(request, seconds=2).header.revision] = request.value
            time.sleep(TICK_SECONDS)

    def contend_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            for contest in self.contests:
                contest.tick()
            time.sleep(TICK_SECONDS)

    def require_handovers(self) -> None:
        """Shows that waiters still wake up, including those that have waited through all faults."""
        self.kept_lock.hold_seconds = PAUSE_SECONDS
        holders_before = [contest.holders for contest in self.contests]

        def have_new_holders() -> bool:
            for contest in self.contests:
                contest.tick()
            return all(contest.holders > before for contest, before in zip(self.contests, holders_before, strict=True))

        wait_for("a new holder of each lock and election", have_new_holders, HANDOVER_SECONDS)
        for contest in self.contests:
            report(f"{contest.name}: {contest.holders} holders in turn, {contest.failed_contenders} contenders gave up")

    def watched_values(self, watcher: int) -> list[tuple[int, list[bytes]]]:
        """The revisions that a watcher has printed, each with its values. A revision in two responses appears twice."""
        revisions: list[tuple[int, list[bytes]]] = []
        for line in self.etcdctl.lines(watcher):
            values: dict[int, list[bytes]] = {}
            response = json.loads(line) if line.startswith("{") else {}
            for event in response.get("Events") or []:
                value = base64.b64decode(event["kv"].get("value", ""))
                values.setdefault(event["kv"]["mod_revision"], []).append(value)
            revisions += values.items()
        return revisions

    def require_complete_watches(self) -> None:
        newest = self.cluster.clients[1].call(messages.PutRequest(key=b"end")).header.revision
        for watcher in self.watchers:
            self.require_complete_watch(watcher, newest)
        report(f"{len(self.watchers)} watches got each of {newest - 1} revisions once, in order")
        report(f"they include all {len(self.acknowledged_puts)} acknowledged puts")

    def require_complete_watch(self, watcher: int, newest: int) -> None:
        require(self.etcdctl.is_running(watcher), f"a watch has ended: {self.etcdctl.lines(watcher)[-3:]}")
        wait_for("a watch to catch up", lambda: newest in dict(self.watched_values(watcher)), HANDOVER_SECONDS)
        watched = self.watched_values(watcher)
        for expected, (revision, _) in enumerate(watched, start=2):
            require(revision == expected, f"process {watcher} got revision {revision} in place of {expected}")
        values = dict(watched)
        for revision, value in self.acknowledged_puts.items():
            require(values[revision] == [value], f"process {watcher} got {values[revision]} at revision {revision}")

    def require_renewed_lease(self) -> None:
        output = self.etcdctl.lines(self.renewer)
        require(self.etcdctl.is_running(self.renewer), f"keep-alive has ended: {output[-3:]}")
        require(has_lease(self.cluster, self.lease), "the renewed lease has ended")
        self.etcdctl.kill(self.renewer)
        killed_at = time.monotonic()
        wait_for("the lease to end", lambda: not has_lease(self.cluster, self.lease), 2 * TTL_SECONDS)
        renewals = sum("keepalived" in line for line in output)
        seconds = time.monotonic() - killed_at
        report(f"a lease of {TTL_SECONDS} s had {renewals} renewals, and ended {seconds:.1f} s after its client")


def has_lease(cluster: Cluster, lease: int) -> bool:
    return bool(cluster.clients[1].call(messages.LeaseTimeToLiveRequest(id=lease)).ttl >= 0)


def cause_faults(cluster: Cluster, rounds: int) -> None:
    for number in range(1, rounds + 1):
        time.sleep(PAUSE_SECONDS)
        leader = cluster.kill_leader()
        cluster.wait_until_serving()
        time.sleep(PAUSE_SECONDS)
        cluster.restart_dead_hosts()
        time.sleep(PAUSE_SECONDS)
        cluster.swap_module()
        report(f"round {number} of {rounds}: killed and restarted the leader, host {leader}, and swapped the module")
    time.sleep(PAUSE_SECONDS)


def check_outage(cluster: Cluster) -> None:
    """etcdctl gives up on a lease when it has had no answer for a TTL, so this uses our own client."""
    lease = cluster.clients[1].call(messages.LeaseGrantRequest(ttl=TTL_SECONDS)).id
    cluster.kill(1)
    cluster.kill(2)
    time.sleep(TTL_SECONDS + PAUSE_SECONDS)
    cluster.restart_dead_hosts()
    # An overdue alarm gets the time to fire.
    time.sleep(PAUSE_SECONDS)
    renewed = cluster.clients[1].call(messages.LeaseKeepAliveRequest(id=lease))
    require(renewed.ttl == TTL_SECONDS, "an outage has ended a lease")
    report(f"a lease of {TTL_SECONDS} s has survived {TTL_SECONDS + PAUSE_SECONDS} s without a majority")


def check_etcdctl(cluster: Cluster, program: Path, rounds: int) -> None:
    with Etcdctl(program, cluster) as etcdctl, ThreadPoolExecutor() as threads:
        workload = Workload(cluster, etcdctl)
        writer = threads.submit(workload.write)
        try:
            faults = threads.submit(cause_faults, cluster, rounds)
            workload.contend_until(faults.done)
            faults.result()
            require(workload.kept_lock.holders == 1, "nobody has had the lock that is kept through all faults")
            workload.require_handovers()
        finally:
            workload.is_writing = False
        writer.result()
        workload.require_complete_watches()
        workload.require_renewed_lease()
        # A restarted host ends with the thread that has started it, so this must stay inside the pool's lifetime.
        check_outage(cluster)
