#!/usr/bin/env python3
"""Measures calls that wait: a host's memory for 10,000 of them, and the time from a write to its waiter's answer.

Workers wait for jobs with `Claim` of the module `queue`, each in a gRPC call of its own. Each round adds a job, which answers the
worker that has waited longest. It also adds a job to a machine without workers, which is the plain write to compare with. The rounds
run first with one waiting worker, and then with all. It prints a JSON line for each phase.
"""

import argparse
import itertools
import json
import select
import socket
import statistics
import struct
import tempfile
import time
import urllib.request
from collections import deque
from dataclasses import dataclass
from pathlib import Path

from healing import until
from launcher import Json, ProgramLauncher

HOST = 1
# Below the default of `overload.streams_max`.
CALLS_PER_CONNECTION = 1000
# More claims at once could overload the machine's queue.
CLAIMS_AT_ONCE = 100
LEASE_MS = 3_600_000
PATIENCE_SECONDS = 300

# The frames and flags of HTTP/2 (RFC 9113, section 6) that a unary call needs.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_HEADER = struct.Struct(">3sBBI")
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM = 1
ACK = 1
END_HEADERS = 4


def varint(number: int) -> bytes:
    rest, low_bits = divmod(number, 128)
    return bytes([128 + low_bits]) + varint(rest) if rest else bytes([low_bits])


def short_text(text: str) -> bytes:
    """A text below 127 bytes after its length, which is how both HPACK and protobuf encode it."""
    return bytes([len(text)]) + text.encode()


@dataclass
class Call:
    """A unary call, with the time at which its reply has arrived."""

    method: str
    answered_at: float | None = None


class Connection:
    """Just enough of a gRPC client: Python's own library has no HTTP/2, and a connection for each call would hide the calls' memory."""

    def __init__(self, address: str) -> None:
        ip, port = address.split(":")
        self.socket = socket.create_connection((ip, int(port)))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.calls: dict[int, Call] = {}
        self.received = bytearray()
        self.socket.sendall(PREFACE + self.frame(SETTINGS, 0, 0, b"") + self.frame(WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4)))

    @staticmethod
    def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
        return FRAME_HEADER.pack(len(payload).to_bytes(3), kind, flags, stream) + payload

    def fileno(self) -> int:
        return self.socket.fileno()

    def begin(self, machine: str, method: str, request: bytes) -> Call:
        stream = 2 * len(self.calls) + 1
        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":path": f"/queue.v1.Queue/{method}",
            ":authority": "bench",
            "content-type": "application/grpc",
            "te": "trailers",
            "telegraft-machine": machine,
        }
        block = b"".join(b"\0" + short_text(name) + short_text(value) for name, value in headers.items())
        message = b"\0" + len(request).to_bytes(4) + request
        self.socket.sendall(self.frame(HEADERS, END_HEADERS, stream, block) + self.frame(DATA, END_STREAM, stream, message))
        self.calls[stream] = Call(method)
        return self.calls[stream]

    def receive(self) -> None:
        if not (data := self.socket.recv(1 << 16)):
            raise SystemExit("the host has closed a connection")
        self.received += data
        while len(self.received) >= FRAME_HEADER.size:
            length, kind, flags, stream = FRAME_HEADER.unpack_from(self.received)
            end = FRAME_HEADER.size + int.from_bytes(length)
            if len(self.received) < end:
                return
            self.handle(kind, flags, stream, bytes(self.received[FRAME_HEADER.size : end]))
            del self.received[:end]

    def handle(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        ends_call = kind == RST_STREAM or (kind == HEADERS and flags & END_STREAM)
        if kind == DATA:
            self.calls[stream].answered_at = time.perf_counter()
        elif ends_call and self.calls[stream].answered_at is None:
            raise SystemExit(f"a call of {self.calls[stream].method} has failed")
        elif kind in {SETTINGS, PING} and not flags & ACK:
            self.socket.sendall(self.frame(kind, ACK, 0, payload if kind == PING else b""))
        elif kind == GOAWAY:
            raise SystemExit(f"the host has ended a connection: {payload!r}")


class Bench(ProgramLauncher):
    """One host, and the workers that wait at it."""

    def __init__(self, program: Path, folder: Path, base_port: int) -> None:
        super().__init__(program, folder, base_port)
        self.connections: list[Connection] = []
        self.claims: deque[Call] = deque()
        self.worker_numbers = itertools.count()

    def start(self) -> None:
        self.start_host(HOST, [], {})
        until("the host", lambda: self.call(HOST, "telegraft.v1.Cluster/Status", {}, {}), PATIENCE_SECONDS)
        self.run("cluster init")
        self.run("module example queue --out queue.wasm")
        for machine in ["busy", "plain"]:
            self.run(f"machine create {machine} --replicas 1 --module queue.wasm --timeout 2m")

    def begin(self, machine: str, method: str, request: bytes) -> Call:
        if not self.connections or len(self.connections[-1].calls) == CALLS_PER_CONNECTION:
            self.connections.append(Connection(self.address(HOST)))
        return self.connections[-1].begin(machine, method, request)

    def receive(self, seconds: float) -> None:
        for connection in select.select(self.connections, [], [], seconds)[0]:
            connection.receive()

    def answer_time(self, call: Call) -> float:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while call.answered_at is None:
            if time.monotonic() > deadline:
                raise SystemExit(f"a call of {call.method} has no answer")
            self.receive(1)
        return call.answered_at

    def metric(self, name: str) -> int:
        with urllib.request.urlopen(f"http://{self.address(HOST, 2)}/metrics") as response:
            lines = response.read().decode().splitlines()
        return next(int(line.split()[1]) for line in lines if line.startswith(f"{name} "))

    def memory_bytes(self) -> int:
        """The host's resident memory, without the pages of files."""
        lines = Path(f"/proc/{self.living[HOST].pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("RssAnon:"))

    def fill(self, workers: int) -> None:
        """Adds workers until so many wait."""
        while len(self.claims) < workers:
            for _ in range(min(CLAIMS_AT_ONCE, workers - len(self.claims))):
                request = b"\x0a" + short_text(f"worker-{next(self.worker_numbers)}") + b"\x10" + varint(LEASE_MS)
                self.claims.append(self.begin("busy", "Claim", request))
            deadline = time.monotonic() + PATIENCE_SECONDS
            # `telegraft_live_reads` would also count the reads of answered calls, which the host keeps for a moment.
            while self.metric("telegraft_subscribers") != len(self.claims):
                if time.monotonic() > deadline:
                    raise SystemExit(f"waited in vain for {len(self.claims)} calls to wait")
                self.receive(0.01)

    def first_answer_time(self) -> float:
        """Waits for the answer of any worker. Claims that were sent together may have entered the line in any order."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while time.monotonic() < deadline:
            for claim in itertools.islice(self.claims, CLAIMS_AT_ONCE):
                if claim.answered_at is not None:
                    self.claims.remove(claim)
                    return claim.answered_at
            self.receive(1)
        raise SystemExit("no worker has got the job")

    def measure(self, workers: int, rounds: int) -> Json:
        seconds: dict[str, list[float]] = {"plain_write": [], "waking_write": [], "waiters_answer": []}
        first_runs = self.metric("telegraft_live_runs_total")
        for _ in range(rounds):
            self.fill(workers)
            started_at = time.perf_counter()
            seconds["plain_write"].append(self.answer_time(self.begin("plain", "Enqueue", b"")) - started_at)
            started_at = time.perf_counter()
            seconds["waking_write"].append(self.answer_time(self.begin("busy", "Enqueue", b"")) - started_at)
            seconds["waiters_answer"].append(self.first_answer_time() - started_at)
        figures: Json = {"phase": "latency", "waiting_calls": workers, "rounds": rounds}
        for name, times in seconds.items():
            figures[f"{name}_p50_ms"] = round(1000 * statistics.median(times), 2)
            figures[f"{name}_p99_ms"] = round(1000 * statistics.quantiles(times, n=100, method="inclusive")[-1], 2)
        figures["reads_per_round"] = round((self.metric("telegraft_live_runs_total") - first_runs) / rounds, 1)
        return figures

    def measure_memory(self, workers: int) -> Json:
        bytes_before = self.memory_bytes()
        started_at = time.monotonic()
        self.fill(workers)
        added_bytes = self.memory_bytes() - bytes_before
        return {
            "phase": "memory",
            "waiting_calls": workers,
            "before_mib": round(bytes_before / 2**20, 1),
            "added_mib": round(added_bytes / 2**20, 1),
            "bytes_per_call": added_bytes // workers,
            "seconds": round(time.monotonic() - started_at, 1),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the program `telegraft`")
    parser.add_argument("--data", type=Path, default=Path(), help="a folder on the disk that is measured")
    parser.add_argument("--calls", type=int, default=10_000, help="that wait at once")
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--base-port", type=int, default=7700)
    asked = parser.parse_args()
    asked.data.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(prefix="telegraft-waiting-", dir=asked.data) as folder,
        Bench(asked.program.resolve(), Path(folder).resolve(), asked.base_port) as bench,
    ):
        bench.start()
        print(json.dumps(bench.measure(1, asked.rounds)), flush=True)
        print(json.dumps(bench.measure_memory(asked.calls)), flush=True)
        print(json.dumps(bench.measure(asked.calls, asked.rounds)), flush=True)


if __name__ == "__main__":
    main()
