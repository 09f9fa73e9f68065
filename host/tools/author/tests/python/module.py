"""Makes mistakes and uses packages on request. A comment at the end of a line is how `python.rs` finds the line."""

import asyncio
import decimal
import functools
import hashlib
import importlib
import io
import itertools
import json
import logging
import pathlib
import re
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from zoneinfo import ZoneInfo

import attrs
import dateutil.parser
import dateutil.tz
import yaml
from sources import clocks, draws, fixed
from telegraft import files
from telegraft_services import Loyalty
from ticketing import module

logging.basicConfig()

# Imports ignore such an entry, and so must the reports of positions.
sys.path.append(pathlib.Path("vendor"))

# From Python 3.15 on, this makes the import lazy.
__lazy_modules__ = ["wave"]
import wave


@attrs.define
class Order:
    seats: int = attrs.field(validator=attrs.validators.gt(0))


def packages():
    import csv

    at = dateutil.parser.parse("3 May 2027 20:00").replace(tzinfo=dateutil.tz.gettz("Europe/Berlin"))
    return [
        at.astimezone(ZoneInfo("Asia/Tokyo")).isoformat(),
        json.dumps(attrs.asdict(Order(**yaml.safe_load("seats: 2")))),
        str(decimal.Decimal("1.10") * 3),
        hashlib.sha256(b"").hexdigest()[:8],
        re.sub(r"\d", "#", next(csv.reader(["a1,b"]))[0]),
    ]


def native():
    import pydantic

    return pydantic.BaseModel


def divide(count):
    return 1 // count  # divides


def exception():
    try:
        return divide(0)  # calls divide
    except ZeroDivisionError as error:
        raise ValueError("no seats") from error  # raises


def loop():
    while True:  # loops
        bytes(100_000)


def later_loop():
    total = 0
    for number in range(5_000):
        total += number
    while total:  # loops later
        bytes(4_000_000)


def package_loop():
    for number in range(100):
        json.dumps(number)
    return yaml.safe_dump_all(itertools.repeat(1))  # loops in a package


def native_loop():
    json.dumps(0)
    return re.match(r"(a+)+$", "a" * 64 + "b")  # loops in C


def allocation():
    size = 1 << 29
    return "x" * size  # allocates at once


def recursion():
    return recursion()  # recurses


@functools.cache
def native_recursion(depth=0):  # is entered
    return native_recursion(depth + 1)  # recurses through C


def memory():
    return [bytes(1 << 18) for _ in range(1_000)]  # allocates


def deepest(depth=0):
    """Recurses to the limit. In the last calls a report is due, for which too few frames are left."""
    try:
        for _ in range(2_000 if depth > sys.getrecursionlimit() - 30 else 0):
            pass
    except RecursionError:
        return f"a report has failed, {frames_left()} frames before the limit"
    try:
        return deepest(depth + 1)
    except RecursionError:
        return "reached"


def frames_left():
    try:
        return frames_left() + 1
    except RecursionError:
        return 1


def callback():
    """Its reports have a frame of Python's library."""
    return len(json.loads(json.dumps([{}] * 200), object_hook=lambda _: 0))


def timeouts():
    lock = threading.Lock()
    return [lock.acquire(timeout=1), lock.acquire(timeout=1), threading.RLock().acquire(timeout=1)]


def logs():
    logging.getLogger("shop").warning("sold %d", 2)
    print("no line feed", end="")


CASES = {function.__name__: function for function in (clocks, draws, fixed, packages, native, exception, loop)}
CASES |= {function.__name__: function for function in (recursion, native_recursion, memory, timeouts, logs)}
CASES |= {function.__name__: function for function in (later_loop, package_loop, native_loop, allocation, deepest, callback)}
CASES |= {
    "nothing": lambda: "",
    "lazy": lambda: wave.WAVE_FORMAT_PCM,
    "sleep": lambda: time.sleep(1),  # sleeps
    "file": lambda: open("seats.csv"),  # noqa: SIM115
    "raw_file": lambda: io.FileIO("seats.csv"),
    "lock": lambda: [lock.acquire() for lock in [threading.Lock()] * 2],
    "socket": lambda: socket.socket(),
    "urllib": lambda: urllib.request.urlopen("https://example.invalid"),
    "thread": lambda: threading.Thread().start(),
    "asyncio": lambda: asyncio.run(asyncio.sleep(0)),
    "subprocess": lambda: subprocess.run(["true"], check=True),
    "import": lambda: importlib.import_module("colorsys"),
}


def refused(store, name):
    store.emit("a")
    if name == "event":
        store.emit("changes/a")  # emits
    if name == "events":
        for _ in range(5):
            store.emit("a", bytes(1 << 20))  # emits much
    if name == "alarm":
        store.set_alarm("a", 1, bytes(1 << 17))  # sets
    if name == "request":
        store.http("https://pay.invalid", headers={"host": "a"})  # requests
    if name == "call":
        Loyalty.Award.call(store, "no name", {})  # calls
    store.execute("DELETE FROM notes WHERE 0")


@module.command
def write(store, context, case):
    name = case.name
    if name == "field":
        return {"txet": "A1"}  # answers
    if name == "reply":
        return {"text": "x" * (5 << 20)}  # answers at length
    if name == "rows":
        store.execute("INSERT INTO notes VALUES (hex(zeroblob(50000)))")  # inserts
    if name == "alarms":
        store.set_alarm("a", 1 << 62, bytes(60_000))  # sets much
        return {}
    if name.startswith("refused "):
        refused(store, name.split()[1])  # is refused
    if name == "attach":
        return {"text": str([files.attach(store, "a")[2:4], files.describe(store, "b"), files.delete(store, "b")])}
    if name == "link":
        return {"text": files.link(store, "a", download=True)}
    if name == "steps":
        store.query("SELECT count(*) FROM seats a, seats b WHERE a.id < b.id")  # scans
    return {"text": str(CASES[name]())}  # runs the case


@module.query
def read(store, context, case):
    return write(store, context, case)


@module.query
def list_seats(store, context, case):
    return {"seats": store.dicts("SELECT id, state, sold_us FROM seats")}
