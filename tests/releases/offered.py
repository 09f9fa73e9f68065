#!/usr/bin/env python3
"""Lists the commands, flags, variables, settings and metrics of a program, or checks that it has those of the releases.

    offered.py list PROGRAM > RELEASE/offered.txt
    offered.py check PROGRAM
"""

import argparse
import re
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from hosts import Cluster, Failed, Program, until

# Time after which hosts have shown all their metrics, for a list.
METRICS_S = 10


def of_help(program: Program, words: tuple[str, ...] = ()) -> Iterator[str]:
    """The flags and variables of a command, and its subcommands with theirs."""
    text, command = program.run(*words, "--help"), " ".join(("telegraft", *words))
    flags = re.findall(r"^ {2,6}(?:(-\w), )?(--[\w-]+)", text, re.MULTILINE)
    flags += [aliases.split(", ") for aliases in re.findall(r"\[alias(?:es)?:\s+(-[^\]]+)\]", text)]
    yield from (f"flag {command} {flag}" for names in flags for flag in names if flag)
    yield from (f"variable {name}" for name in re.findall(r"\[env:\s+(\w+)", text))
    listed = "".join(re.findall(r"^Commands.*:\n((?: .*\n)+)", text, re.MULTILINE))
    # The help of the program leaves these out.
    unlisted = () if words else ("request", "query", "completions", "man-pages")
    for name in {*re.findall(r"^  ([\w-]+)", listed, re.MULTILINE), *unlisted}:
        if name != "help":
            yield f"command {command} {name}"
            yield from of_help(program, (*words, name))


def is_hidden(program: Program, line: str) -> bool:
    """Whether the program accepts a command or a flag, which its help need not show."""
    kind, _, *words = line.split()
    if kind not in ("command", "flag"):
        return False
    ran = program.attempt(*words, "--help")
    if kind == "flag":
        return ran.returncode == 0 or "a value is required" in ran.stderr
    # A command with an argument would take any word for that, and show its own help.
    return ran.returncode == 0 and ran.stdout != program.attempt(*words[:-1], "--help").stdout


def of_settings(table: dict[str, Any], prefix: str = "") -> Iterator[str]:
    for key, value in table.items():
        yield from of_settings(value, f"{prefix}{key}.") if isinstance(value, dict) else [f"setting {prefix}{key}"]


def of_metrics(program: Program, port: int, offered: set[str], wanted: set[str] | None) -> set[str]:
    """The metrics of a host with peers, TLS and a webhook. Waits for those that are wanted."""
    tables, found = "", set[str]()
    if "command telegraft certs create" in offered:
        program.run("certs", "create", "--for-host", "one=127.0.0.1")
        tables = '[tls.client]\ncert = "certs/hosts/one/server.pem"\nkey = "certs/hosts/one/server.key"\n'
        tables += 'ca = "certs/client-ca.pem"\nplaintext = "accept"\n'
    with Cluster(program, 3, port, tables) as cluster:

        def has_all() -> bool:
            for host in cluster.ids:
                names = re.findall(r"^# TYPE (\w+)", cluster.page(host, "/metrics"), re.MULTILINE)
                found.update(f"metric {name}" for name in names)
            return (wanted or set()) <= found

        cluster.create()
        if "command telegraft webhook create" in offered:
            # No module emits events, so nothing is sent.
            cluster.ask("webhook", "create", "idle", f"http://{cluster.address(1, 2)}/")
            cluster.ask("machine", "snapshot")
        time.sleep(METRICS_S if wanted is None else 0)
        try:
            until("all metrics", has_all, within_s=30)
        except Failed:
            pass  # The caller names those that are missing.
    return found


def offered_by(program: Program, port: int, wanted: set[str] | None) -> set[str]:
    # A default is a comment without a space after the `#`.
    settings = tomllib.loads(re.sub(r"^#(?=\w)", "", program.run("config"), flags=re.MULTILINE))
    offered = set(of_help(program)) | set(of_settings(settings))
    metrics = None if wanted is None else {line for line in wanted if line.startswith("metric ")}
    return offered | of_metrics(program, port, offered, metrics)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("action", choices=["list", "check"])
    parser.add_argument("program", type=Path)
    parser.add_argument("--port", type=int, default=17400, help="the first of nine free ports")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        program = Program(arguments.program, Path(folder))
        if arguments.action == "list":
            offered = offered_by(program, arguments.port, None)
            # Each command repeats the global flags.
            is_repeated = lambda words: words[0] == "flag" and words[3:] and f"flag telegraft {words[-1]}" in offered
            print(*sorted(line for line in offered if not is_repeated(line.split())), sep="\n")
            return 0
        files = sorted(Path(__file__).parent.glob("*/offered.txt"))
        lists = {file.parent.name: set(file.read_text().splitlines()) for file in files}
        offered = offered_by(program, arguments.port, set().union(*lists.values()))
        is_complete = True
        for release, lines in lists.items():
            gone = sorted(line for line in lines - offered if not is_hidden(program, line))
            print(f"{release}: {len(gone)} of {len(lines)} are gone", *gone, sep="\n  ")
            is_complete &= not gone
        return 0 if is_complete and lists else 1


if __name__ == "__main__":
    sys.exit(main())
