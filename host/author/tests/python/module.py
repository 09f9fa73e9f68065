"""Makes mistakes and uses packages on request. A comment at the end of a line is how `python.rs` finds the line."""

import asyncio
import decimal
import functools
import hashlib
import importlib
import io
import json
import logging
import re
import socket
import subprocess
import threading
import time
import urllib.request
from zoneinfo import ZoneInfo

import attrs
import dateutil.parser
import dateutil.tz
import yaml
from sources import clocks, draws, fixed
from telegraft import Module

logging.basicConfig()


def schema_1(store):
    store.execute(
        "CREATE TABLE seats AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000) "
        "SELECT 'seat-' || i AS id, 'state-' || i AS state, 1700000000000000 + i AS sold_us FROM n"
    )


module = Module(migrations=[schema_1])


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


def recursion():
    return recursion()  # recurses


@functools.cache
def native_recursion(depth=0):
    return native_recursion(depth + 1)  # recurses through C


def memory():
    return [bytes(1 << 18) for _ in range(1_000)]  # allocates


def timeouts():
    lock = threading.Lock()
    return [lock.acquire(timeout=1), lock.acquire(timeout=1), threading.RLock().acquire(timeout=1)]


def logs():
    logging.getLogger("shop").warning("sold %d", 2)
    print("no line feed", end="")


CASES = {function.__name__: function for function in (clocks, draws, fixed, packages, native, exception, loop)}
CASES |= {function.__name__: function for function in (recursion, native_recursion, memory, timeouts, logs)}
CASES |= {
    "nothing": lambda: "",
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


@module.command  # answers
def write(store, context, case):
    if case.name == "field":
        return {"txet": "A1"}
    if case.name == "steps":
        store.query("SELECT count(*) FROM seats a, seats b WHERE a.id < b.id")  # scans
    return {"text": str(CASES[case.name]())}  # runs the case


@module.query
def read(store, context, case):
    return write(store, context, case)


@module.query
def list_seats(store, context, case):
    return {"seats": store.dicts("SELECT id, state, sold_us FROM seats")}
