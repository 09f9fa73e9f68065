"""Reads server-sent events (HTML Standard, 9.2)."""

from typing import NamedTuple


class ServerEvent(NamedTuple):
    """A server-sent event."""

    #: Its field `event`, or else "message".
    name: str
    #: Its fields `data`, joined by line feeds.
    data: str


def parse_events(text: str) -> list[ServerEvent]:
    """The events in a text. Comments are left out, and so is an event that the server has not finished."""
    events: list[ServerEvent] = []
    name = ""
    data_lines: list[str] = []
    # `splitlines` would also split at characters that JSON may contain. What follows the last line end is not a line.
    for line in text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n").split("\n")[:-1]:
        field, _, value = line.partition(":")
        if not line:
            if data_lines:
                events.append(ServerEvent(name or "message", "\n".join(data_lines)))
            name = ""
            data_lines = []
        elif field == "event":
            name = value.removeprefix(" ")
        elif field == "data":
            data_lines.append(value.removeprefix(" "))
    return events
