#!/usr/bin/env python3
"""Counts the requests that three hosts send to SeaweedFS for the backups and archives of idle and of busy machines.

The run is a day in fast motion: `backups.interval` is minutes, and `backups.log_interval` is seconds. Bundles are written in
each log interval, and all other requests recur in each interval, so each sort is scaled to the defaults by its own factor.
It prints a JSON line for each phase, and fails if the archive lacks an acknowledged write. It takes about eight minutes.
"""

import argparse
import re
import socket
import socketserver
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from os import environ
from pathlib import Path

from healing import until
from launcher import CallError
from seaweed import BUCKET, KEY_ID, SECRET_KEY, Seaweed
from size import Hosts, report

HOSTS = (1, 2, 3)
PLACE = f"s3://{BUCKET}/backups"
CLIENTS = 8
# With fewer, a host would write no bundles.
LOG_INTERVALS_PER_INTERVAL = 24
DEFAULT_LOG_INTERVALS_A_DAY = 1440
# What S3 Standard charges in us-east-1 for a write or a listing, and for a read.
DOLLARS_PER_PAID_REQUEST = 0.005 / 1000
DOLLARS_PER_READ = 0.0004 / 1000
PROJECT = """name = "shops"
[machines."shop/*"]
module = "kv.wasm"
quota = 5000
"""
REQUEST_LINE = re.compile(rb"(GET|HEAD|PUT|POST|DELETE) (\S+) HTTP/1\.1\r\n")


def sort_of(method: str, target: str) -> str:
    """Says what a request does, and to which sort of file."""
    if "list-type" in target:
        return "list"
    verb = {"PUT": "write", "POST": "write", "DELETE": "remove"}.get(method, "read")
    files = {".bundle": "bundle", "/key-": "key", ".segment": "segment"}
    return f"{verb}_{next((name for text, name in files.items() if text in target), 'other')}"


class CountingRelay(socketserver.ThreadingTCPServer):
    """Passes connections on to the bucket unchanged, and counts their requests."""

    daemon_threads = True
    allow_reuse_address = True
    request_queue_size = 128

    def __init__(self, port: int, bucket_port: int) -> None:
        super().__init__(("127.0.0.1", port), RelayedConnection)
        self.bucket_port = bucket_port
        self.requests: list[str] = []

    def take_counts(self) -> Counter[str]:
        """The requests since the last call, by their sorts."""
        requests, self.requests = self.requests, []
        return Counter(requests)


class RelayedConnection(socketserver.BaseRequestHandler):
    server: CountingRelay

    def handle(self) -> None:
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.server.bucket_port)) as bucket:
            for end in (bucket, self.request):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=self.pass_answers, args=[bucket], daemon=True).start()
            while data := self.request.recv(1 << 16):
                # A client sends its next request only after the answer, so each begins a read.
                if line := REQUEST_LINE.match(data):
                    self.server.requests.append(sort_of(line[1].decode(), line[2].decode()))
                bucket.sendall(data)
            bucket.shutdown(socket.SHUT_RDWR)

    def pass_answers(self, bucket: socket.socket) -> None:
        with suppress(OSError):
            while data := bucket.recv(1 << 16):
                self.request.sendall(data)
            self.request.shutdown(socket.SHUT_RDWR)


class Shops:
    """The machines, and the number of passes in which each has got a write."""

    def __init__(self, hosts: Hosts, count: int) -> None:
        self.hosts = hosts
        self.names = [f"shop/{number}" for number in range(count)]
        self.passes = 0

    def write(self, number: int) -> bool:
        host = HOSTS[number % len(HOSTS)]
        self.hosts.call(host, "kv.v1.Kv/Put", {"key": str(self.passes)}, {"machine": self.names[number]})
        return True

    def write_to_all(self) -> None:
        """The first write to a machine creates it."""
        self.passes += 1
        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(lambda number: until("a write", lambda: self.write(number), 60), range(len(self.names))))

    def keep_busy(self, seconds: float, pause_seconds: float) -> None:
        ends_at = time.monotonic() + seconds
        while (started_at := time.monotonic()) < ends_at:
            self.write_to_all()
            time.sleep(max(0, min(started_at + pause_seconds, ends_at) - time.monotonic()))

    def applied_indexes(self) -> dict[str, int]:
        replicas = [one for status in self.hosts.statuses().values() for one in status["machines"]]
        # The highest index of each machine comes last, and so stays.
        return dict(sorted((one["machine"], int(one.get("appliedIndex", 0))) for one in replicas))

    def are_restorable(self, indexes: dict[str, int]) -> bool:
        """Whether the oldest backup of each machine leads to its index."""
        try:
            clusters = self.hosts.ask(f"backup list {PLACE}")["clusters"]
        except SystemExit as error:
            raise CallError(error) from error
        ends = {one["name"]: one["ranges"][0]["to"]["index"] for one in clusters[0]["machines"] if one["ranges"]}
        return all(ends.get(name, -1) >= indexes.get(name, 0) for name in self.names)


def report_phase(phase: str, counts: Counter[str], intervals: float, **figures: object) -> None:
    """Prints the requests of a phase that has lasted so many intervals, and what they come to with the defaults."""

    def a_day(verbs: tuple[str, ...]) -> float:
        bundle_factor = DEFAULT_LOG_INTERVALS_A_DAY / LOG_INTERVALS_PER_INTERVAL
        chosen = ((sort, count) for sort, count in counts.items() if sort.startswith(verbs))
        return sum(count * (bundle_factor if sort.endswith("bundle") else 1) for sort, count in chosen) / intervals

    paid, reads = a_day(("write", "list")), a_day(("read",))
    dollars = 30 * (paid * DOLLARS_PER_PAID_REQUEST + reads * DOLLARS_PER_READ)
    daily = {"writes_and_listings_a_day": round(paid), "reads_a_day": round(reads), "dollars_a_month": round(dollars, 2)}
    report(phase, **figures, **daily, counted=dict(sorted(counts.items())))


def start_hosts(hosts: Hosts, log_interval: int) -> None:
    settings = {
        "backups_folder": PLACE,
        "backups_interval": f"{log_interval * LOG_INTERVALS_PER_INTERVAL}s",
        "backups_log_interval": f"{log_interval}s",
        # The hosts share the processors with the bucket and the clients.
        "raft_election_min": "2s",
        "raft_election_max": "4s",
    }
    for host in HOSTS:
        hosts.serve(host, settings)
    hosts.run("cluster init")
    until("the hosts to join", lambda: all(status.get("machines") for status in hosts.statuses().values()))
    hosts.run("module example kv")
    (hosts.folder / "telegraft.toml").write_text(PROJECT)
    hosts.ask("deploy")


def measure(shops: Shops, relay: CountingRelay, log_interval: int) -> None:
    interval = log_interval * LOG_INTERVALS_PER_INTERVAL
    machines = len(shops.names)
    shops.write_to_all()
    created = shops.applied_indexes()
    until("the first backups", lambda: shops.are_restorable(created))
    time.sleep(2 * log_interval)

    relay.take_counts()
    time.sleep(4 * log_interval)
    report("idle", machines=machines, seconds=4 * log_interval, counted=dict(sorted(relay.take_counts().items())))

    shops.keep_busy(3 * log_interval, log_interval / 2)
    relay.take_counts()
    passes_before, started_at = shops.passes, time.monotonic()
    shops.keep_busy(interval, log_interval / 2)
    intervals = (time.monotonic() - started_at) / interval
    report_phase("busy", relay.take_counts(), intervals, machines=machines, writes_to_each=shops.passes - passes_before)
    written = shops.applied_indexes()
    until("the last writes in the archive", lambda: shops.are_restorable(written), 6 * log_interval)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("program", type=Path, help="the program `telegraft`")
    parser.add_argument("weed", type=Path, help="the program of SeaweedFS")
    parser.add_argument("--machines", type=int, default=1000, help="how many are created")
    parser.add_argument("--log-interval", type=int, default=10, help="in seconds; the busy phase lasts 24 times as long")
    parser.add_argument("--base-port", type=int, default=7600, help="the first of 40 free ports")
    parser.add_argument("--data", type=Path, default=Path(), help="a folder for the hosts and the bucket")
    asked = parser.parse_args()
    asked.data.mkdir(parents=True, exist_ok=True)
    with ExitStack() as running:
        folder = Path(running.enter_context(tempfile.TemporaryDirectory(prefix="telegraft-requests-", dir=asked.data))).resolve()
        bucket = Seaweed(asked.weed.resolve(), folder / "seaweed", asked.base_port + 30)
        running.callback(bucket.stop)
        bucket.start()
        relay = running.enter_context(CountingRelay(asked.base_port + 39, bucket.port("s3")))
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        running.callback(relay.shutdown)
        environ.update(
            AWS_ENDPOINT_URL=f"http://127.0.0.1:{asked.base_port + 39}",
            AWS_ALLOW_HTTP="true",
            AWS_ACCESS_KEY_ID=KEY_ID,
            AWS_SECRET_ACCESS_KEY=SECRET_KEY,
        )
        hosts = running.enter_context(Hosts(asked.program.resolve(), folder, asked.base_port))
        start_hosts(hosts, asked.log_interval)
        measure(Shops(hosts, asked.machines), relay, asked.log_interval)


if __name__ == "__main__":
    main()
