"""A module that uses time zones, and writes to its memory."""

import functools
from datetime import datetime, timedelta, timezone
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from telegraft import Module

module = Module(migrations=[lambda store: None])


class Tally:
    total = 0

    def __init__(self):
        self.items = []


def make_counter():
    count = 0

    def next_count():
        nonlocal count
        count += 1
        return count

    return next_count


counter = 0
cache = {"first": []}
tally = Tally()
next_count = make_counter()


@functools.cache
def cached_value():
    return object()


def variables():
    global counter
    counter += 1
    cache["first"].append(1)
    Tally.total += 1
    tally.items.append(1)
    cached_value()
    return [counter, len(cache["first"]), Tally.total, len(tally.items), next_count(), cached_value.cache_info().hits]


def is_zone(name):
    try:
        return bool(ZoneInfo(name))
    except ZoneInfoNotFoundError:
        return False


def around(zone, change):
    change_time = datetime(*change, tzinfo=timezone.utc)
    return [(change_time + timedelta(seconds=step)).astimezone(ZoneInfo(zone)).isoformat() for step in (-1, 0)]


CASES = {
    "spring": lambda: around("Europe/Berlin", (2021, 3, 28, 1)),
    "distant": lambda: around("America/New_York", (2090, 11, 5, 6)),
    "repeated": lambda: [datetime(2021, 10, 31, 2, 30, fold=fold, tzinfo=ZoneInfo("Europe/Berlin")).tzname() for fold in (0, 1)],
    "present": lambda: [datetime.now(ZoneInfo("Asia/Tokyo")).strftime("%F %R")],
    # Only systems have the last one.
    "names": lambda: [is_zone(name) for name in ("UTC", "Asia/Calcutta", "Europe/Berlim", "Mars/Gale", "posixrules")],
    "list": lambda: ["Europe/Kyiv" in available_timezones()],
    "variables": variables,
}


@module.command(method="Zones/Try")
def run_case(store, context, request):
    return {"text": ",".join(map(str, CASES[request.name]()))}


@module.query
def convert(store, context, request):
    return {"text": datetime.fromisoformat(request.change).astimezone(ZoneInfo(request.zone)).isoformat()}
