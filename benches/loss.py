#!/usr/bin/env python3
"""Counts the elections of three hosts whose packets are delayed and lost, while clients write at a fixed rate.

Run it as root. It moves into a network namespace of its own, in which it routes the hosts' packets through a TUN device, so TCP
repairs each loss as on a real network. The hosts take their configuration from the environment.
"""

import argparse
import fcntl
import json
import os
import random
import re
import select
import struct
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections import deque
from pathlib import Path

from launcher import Launcher

HOSTS = (1, 2, 3)
# From linux/if_tun.h: the request that attaches a device, and the flags for bare IP packets.
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
# Hosts listen in 10.9.0.0/24, and call each other in 10.9.1.0/24. These are the offsets of the byte that differs.
SOURCE_NET, DESTINATION_NET = 14, 18


def route(device: int, round_trip_ms: float, jitter_ms: float, loss_percent: float) -> None:
    """Returns each packet to its destination, late and in order, unless it is lost."""
    under_way: deque[tuple[float, bytearray]] = deque()
    while True:
        wait = max(under_way[0][0] - time.monotonic(), 0) if under_way else None
        if select.select([device], [], [], wait)[0]:
            packet = bytearray(os.read(device, 1 << 16))
            if packet[0] >> 4 == 4 and random.random() * 100 >= loss_percent:
                # An exchange of two bytes at even offsets keeps all checksums.
                packet[SOURCE_NET], packet[DESTINATION_NET] = packet[DESTINATION_NET], packet[SOURCE_NET]
                delay_ms = round_trip_ms / 2 + random.uniform(-jitter_ms, jitter_ms)
                under_way.append((time.monotonic() + delay_ms / 1000, packet))
        while under_way and under_way[0][0] <= time.monotonic():
            os.write(device, under_way.popleft()[1])


def open_network() -> int:
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"far", IFF_TUN_NO_PI))
    for line in ("link set lo up", "link set far up", *(f"address add 10.9.0.{host}/16 dev far" for host in HOSTS)):
        subprocess.run(["ip", *line.split()], check=True)
    return device


def elections() -> int:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    pages = "".join(opener.open(f"http://127.0.0.{host}:7402/metrics").read().decode() for host in HOSTS)
    return sum(int(count) for count in re.findall(r"^telegraft_elections_total (\d+)", pages, re.MULTILINE))


def measure(program: Path, folder: str, seconds: int, rate: int) -> dict[str, object]:
    clients = ",".join(f"127.0.0.{host}:7400" for host in HOSTS)
    peers = ",".join(f"10.9.1.{host}:7401" for host in HOSTS)

    def run(*arguments: str, attempts: int = 1) -> str:
        for _ in range(attempts):
            ran = subprocess.run([program, *arguments], cwd=folder, capture_output=True, text=True, check=False)
            if ran.returncode == 0:
                return ran.stdout
            time.sleep(1)
        sys.exit(f"telegraft {' '.join(arguments)}: {ran.stdout}{ran.stderr}")

    with Launcher(Path(folder), 7400) as hosts:
        for host in HOSTS:
            flags = (
                f"serve --data-dir {host} --join {peers} --client-listen 127.0.0.{host}:7400 "
                f"--http-listen 127.0.0.{host}:7402 --peer-listen 10.9.0.{host}:7401 --peer-address 10.9.1.{host}:7401"
            )
            Path(folder, str(host)).mkdir()
            # As a variable, because earlier releases refuse the flag.
            variables = os.environ | {"TELEGRAFT_INSECURE": "true"}
            hosts.launch(host, [program, *flags.split()], Path(os.devnull), variables)
        run("cluster", "init", attempts=30)
        run("module", "example", "kv")
        run("module", "activate", "kv.wasm", attempts=10)
        for address in clients.split(","):
            # A host has metrics only as a member.
            run("status", "--host", address, attempts=60)
        print(f"writing for {seconds} s", file=sys.stderr)
        before = elections()
        load = json.loads(run("bench", "throttle", "--hosts", clients, "--rate", str(rate), "--seconds", str(seconds)))
        figures = {key: load.get(key) for key in ("operations", "errors_by_reason", "p50_ms", "p99_ms", "max_ms")}
        return {"elections": elections() - before, **figures, "status": run("status", attempts=10).splitlines()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("program", type=Path)
    parser.add_argument("--round-trip", type=float, default=70, help="in milliseconds")
    parser.add_argument("--jitter", type=float, default=5, help="milliseconds by which each direction varies")
    parser.add_argument("--loss", type=float, default=1, help="percent of the packets in each direction")
    parser.add_argument("--seconds", type=int, default=300, help="of writing")
    parser.add_argument("--rate", type=int, default=10, help="writes a second")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if not asked.inside:
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--inside"])
    weather = (open_network(), asked.round_trip, asked.jitter, asked.loss)
    threading.Thread(target=route, args=weather, daemon=True).start()
    with tempfile.TemporaryDirectory() as folder:
        print(json.dumps(measure(asked.program.resolve(), folder, asked.seconds, asked.rate), indent=1))


if __name__ == "__main__":
    main()
