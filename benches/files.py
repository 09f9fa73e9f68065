#!/usr/bin/env python3
"""Uploads a large file through three hosts of 512 MiB to SeaweedFS, and downloads it, while a client writes to its machine.

It prints a JSON line for each direction. The ratios compare the writes' latency to that right before and after the transfer.
It fails if the file changes, a write fails, or a host exceeds its memory. The bucket and the clients share the hosts' processors.
"""

import argparse
import hashlib
import http.client
import json
import random
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TypeVar
from urllib.parse import urlencode

from data import own_memory_mb
from healing import until
from launcher import CallError, Json
from seaweed import BUCKET, KEY_ID, SECRET_KEY, Seaweed
from size import MB, WRITE_PAUSE_SECONDS, Hosts, report

HOSTS = (1, 2, 3)
MEMORY_BYTES = 512 << 20
SETTINGS = {"memory_max": f"{MEMORY_BYTES >> 20}MiB", "secrets_key_file": "secrets.key"}
MACHINE = "cabinet"
DOMAIN = "cabinet.localhost"
PREFIX = "uploads"
CALM_SECONDS = 5
SILENCE_SECONDS = 180
PROJECT = """name = "cabinet"
[machines.cabinet]
module = "orders.wasm"
destinations = ["{endpoint}"]
secrets.bucket.destinations = ["{endpoint}"]
[files]
allow.cabinet = "MayUpload"
size_max = "10GiB"
bucket = "s3://{place}"
endpoint = "{endpoint}"
secret = "bucket"
"""

Result = TypeVar("Result")


def blocks(size: int) -> Iterator[bytes]:
    """The file of this size. Its blocks differ, and do not compress."""
    noise = random.Random(size).randbytes(MB)
    for at in range(0, size, MB):
        yield (at.to_bytes(8, "big") + noise[8:])[: size - at]


def digest(parts: Iterator[bytes]) -> str:
    sha256 = hashlib.sha256()
    for part in parts:
        sha256.update(part)
    return sha256.hexdigest()


class Cabinet(Hosts):
    """Three hosts with a project that has files."""

    def set_key(self, bucket: Seaweed, key: str) -> None:
        (self.folder / "bucket.key").write_text(f"{KEY_ID}:{key}")
        self.run(f"secret set bucket --machine {MACHINE} --destination {bucket.url()} --file bucket.key")

    def papers(self, method: str, **request: str) -> Json:
        return self.call(1, f"orders.v1.Papers/{method}", request, {"machine": MACHINE, "consistency": "linearizable"})

    def link(self, file: Json) -> str:
        return str(next(one["link"] for one in self.papers("List")["papers"] if one["id"] == file["id"]))

    def begin_upload(self, host: int, size: int) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(self.address(host), timeout=SILENCE_SECONDS)
        headers = {"host": DOMAIN, "content-type": "application/octet-stream", "content-length": str(size)}
        connection.request("POST", f"/_telegraft/files?{urlencode({'machine': MACHINE, 'name': 'noise'})}", headers=headers)
        return connection

    def upload(self, host: int, size: int) -> Json:
        with closing(self.begin_upload(host, size)) as connection:
            connection.send(blocks(size))
            return dict(json.load(success(connection)))

    def download(self, host: int, link: str, **headers: str) -> Iterator[bytes]:
        with closing(http.client.HTTPConnection(self.address(host), timeout=SILENCE_SECONDS)) as connection:
            connection.request("GET", link, headers={"host": DOMAIN} | headers)
            yield from iter(partial(success(connection).read, MB), b"")

    def memory_mb(self) -> int:
        return max(own_memory_mb(process.pid) for process in self.living.values())


def success(connection: http.client.HTTPConnection) -> http.client.HTTPResponse:
    response = connection.getresponse()
    if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
        raise CallError(response.status, response.read().decode())
    return response


@contextmanager
def started(asked: argparse.Namespace, more_keys: str = "") -> Iterator[tuple[Cabinet, Seaweed]]:
    """Runs the bucket and the hosts, and deploys the project with further keys of `[files]`."""
    asked.data.mkdir(parents=True, exist_ok=True)
    with ExitStack() as running:
        folder = Path(running.enter_context(tempfile.TemporaryDirectory(prefix="telegraft-files-", dir=asked.data))).resolve()
        bucket = Seaweed(asked.weed.resolve(), folder / "seaweed", asked.base_port + 10 * len(HOSTS))
        running.callback(bucket.stop)
        bucket.start()
        hosts = running.enter_context(Cabinet(asked.program.resolve(), folder, asked.base_port))
        (folder / "secrets.key").write_text("ab" * 32)
        for host in HOSTS:
            hosts.serve(host, SETTINGS)
        hosts.run("cluster init")
        until("the hosts to join", lambda: all(status.get("machines") for status in hosts.statuses().values()))
        hosts.set_key(bucket, SECRET_KEY)
        shutil.copy(asked.module, folder / "orders.wasm")
        (folder / "telegraft.toml").write_text(PROJECT.format(endpoint=bucket.url(), place=f"{BUCKET}/{PREFIX}") + more_keys)
        hosts.ask("deploy")
        until("three replicas", lambda: hosts.is_redundant([MACHINE]))
        yield hosts, bucket


def beside_writes(hosts: Cabinet, work: Callable[[], Result]) -> tuple[Result, list[float], int]:
    """Returns the work's result, the milliseconds of each write, and the peak memory of the largest host."""
    times: list[float] = []
    peak = 0
    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(work)
        while not working.done() or len(times) < 2:
            begun = time.monotonic()
            hosts.call(1, "orders.v1.Orders/Place", {"id": 1, "quantity": len(times)}, {"machine": MACHINE})
            times.append(1000 * (time.monotonic() - begun))
            peak = max(peak, hosts.memory_mb())
            time.sleep(WRITE_PAUSE_SECONDS)
    return working.result(), times, peak


def measure(hosts: Cabinet, step: str, megabytes: int, transfer: Callable[[], Result]) -> Result:
    rest = partial(time.sleep, CALM_SECONDS)
    _, calm, before_mb = beside_writes(hosts, rest)
    begun = time.monotonic()
    result, busy, peak_mb = beside_writes(hosts, transfer)
    seconds = round(time.monotonic() - begun, 2)
    calm += beside_writes(hosts, rest)[1]
    latency: Json = {}
    for percent in (50, 99):
        usual, now = (statistics.quantiles(times, n=100, method="inclusive")[percent - 1] for times in (calm, busy))
        latency |= {f"p{percent}_ms": round(now, 1), f"p{percent}_ratio": round(now / usual, 2)}
    report(step, file_mb=megabytes, seconds=seconds, host_mb_before=before_mb, host_mb=peak_mb, writes=len(busy), **latency)
    if peak_mb * MB > MEMORY_BYTES:
        raise SystemExit(f"a host has used {peak_mb} MB")
    return result


def measure_file(hosts: Cabinet, megabytes: int) -> None:
    """Host 1 takes both the file and the writes."""
    file = measure(hosts, "upload", megabytes, lambda: hosts.upload(1, megabytes * MB))
    attached = hosts.papers("Attach", id=file["id"])
    received = measure(hosts, "download", megabytes, lambda: digest(hosts.download(1, hosts.link(file))))
    if not digest(blocks(megabytes * MB)) == attached["sha256"] == received:
        raise SystemExit(f"the file has changed: the module saw {attached}, and the download has the digest {received}")


def arguments(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("program", type=Path, help="the program `telegraft`")
    parser.add_argument("module", type=Path, help="the tests' module orders.wasm")
    parser.add_argument("weed", type=Path, help="the program of SeaweedFS")
    parser.add_argument("--base-port", type=int, default=7600, help="the first of 40 free ports")
    parser.add_argument("--data", type=Path, default=Path(), help="a folder for the hosts and the bucket")
    return parser


def main() -> None:
    parser = arguments(__doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="of the file, up to 10,000")
    asked = parser.parse_args()
    if not 0 < asked.megabytes <= 10_000:
        parser.error("the file needs 1 to 10,000 megabytes")
    with started(asked) as (hosts, _):
        measure_file(hosts, asked.megabytes)


if __name__ == "__main__":
    main()
