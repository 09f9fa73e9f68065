#!/usr/bin/env python3
"""Follows pages of the manual as a reader does, each in an empty folder: TELEGRAFT_BIN=… run.py [--verbose] PAGE…

A block's language says what to do with it:

    sh      Runs in bash. The next block continues with its folder and its variables.
    text    All that the block `sh` before it prints. `…` stands for any text, and white space does not count.
    console Commands after `$ `, each followed by all that it prints. Times, ids, digests, sizes and log indexes may differ.
    diff    Edits the file that the sentence before it names last, as in "Change `module.ts`:". `@@` begins another place.
    other   Becomes that file, or its end if the sentence has the word "append".

A line `<!-- test: … -->` tells what a reader learns from the prose:

    terminal NAME   The next block `sh` keeps running. Or the next block `text` is what that terminal will print.
    stop NAME       Ends that terminal's command.
    fails           The next block `sh` ends with an error, or the last command of the next block `console` does.
    repeat          The next block `sh` runs until it prints its `text`. So does each command of a block `console`.
    varies          In the output of the next block `console`, all numbers may differ, and so may the leader.
    run COMMAND     Runs a command that the page only describes. It can use the functions of setups.sh.
    follow PAGE     Does what another page says.
    begin, end      If a page has these lines, only the parts between them run. `begin COMMAND` also runs that command.

The tutorial and the recipes run as a whole. A task page marks its examples with `begin` and `end`, because it also has
fragments and commands for real servers. A block that is marked as an excerpt never runs: tests/tests/tidy checks it.

Blocks within a comment run too, and find the stand-ins of this folder in $STAND_INS. Only the addresses differ from the
page: it gets ports of its own, and the servers 10.0.0.1 to 10.0.0.4 are four groups of these ports on loopback.
/mnt/backups is a temporary folder, and each terminal has its own /var/lib/telegraft. In a command, `tgj_…` becomes the join
token that was printed last.
"""

import argparse
import fcntl
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
# A first build downloads packages, which can take minutes.
PATIENCE_SECONDS = 300
REPEAT_SECONDS = 60
STOP_SECONDS = 10
# The ports that pages may use: two blocks of tests/src/ports.rs.
PAGE_PORTS = range(7400, 7436)
BLOCK_PORTS = 18
# Writes the variables of a shell that ends, including its folder.
SAVE = """trap '"$PYTHON" -c "import json, os; print(json.dumps(dict(os.environ)))" >"$SAVED"' EXIT"""
# After such a line, `telegraft dev` waits for another edit.
GAVE_UP = re.compile(r"^error\b", re.MULTILINE)
# The parts of a command's output that differ from run to run. A block `console` shows those of one real run.
UNSTABLE = re.compile(
    r"""
      \d{4}-\d\d-\d\dT[\d:.]+Z                       # a time
    | \b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b  # a UUID
    | \b[0-9a-f]{8,}\b                               # a digest, or the id of a cluster
    | (?<=index\ )\d+ | (?<="index":\ ")\d+          # a log index, also in JSON
    | \b[\d.,]+\ (ms|s|B|KiB|MiB|bytes|fuel)\b       # a duration or a size
    | (?<!\d\.)\b0\.\d+\.\d+\b(?!\.)                 # a version
    """,
    re.VERBOSE,
)
JOIN_TOKEN = re.compile(r"tgj_[\w-]+")
# What else may differ after the hint `varies`.
VARYING = re.compile(r"\d+|\b(leader|follower)\b")


class Mismatch(Exception):
    """The page says something that is not so."""


@dataclass
class Block:
    """A block of code, or without a language a step that only a comment has."""

    place: str
    language: str
    code: str = ""
    sentence: str = ""
    hint: str = ""
    name: str = ""
    prints: str | None = None


def is_complete(command: str) -> bool:
    """Whether a command ends here, and does not continue after a backslash or within quotes."""
    try:
        shlex.split(command, comments=True)
    except ValueError:
        return False
    return True


def commands_of(console: Block, *, varies: bool) -> list[Block]:
    """Turns a block `console` into one block `sh` for each command, with the stable parts of its output."""
    commands = []
    for part in re.split(r"^\$ ", console.code, flags=re.MULTILINE)[1:]:
        command, *lines = part.splitlines()
        while not is_complete(command):
            command += f"\n{lines.pop(0)}"
        output = UNSTABLE.sub("…", "\n".join(lines))
        if varies:
            output = VARYING.sub("…", output)
        hint = "repeat" if console.hint == "repeat" else ""
        commands.append(Block(console.place, "sh", f"{command}\n", hint=hint, prints=output))
    if not commands:
        raise Mismatch(f"{console.place}: this block has no command")
    commands[-1].hint = console.hint
    return commands


def tested_lines(page: Path) -> Iterator[tuple[int, str]]:
    """The numbered lines of the page's parts between `begin` and `end`, or all lines if it has no such parts."""
    text = page.read_text()
    is_tested = "<!-- test: begin" not in text
    for number, line in enumerate(text.splitlines(), 1):
        if line.strip().startswith("<!-- test: begin"):
            is_tested = True
        if line.strip() == "<!-- test: end -->":
            is_tested = False
        elif is_tested:
            yield number, line
        elif line.strip().startswith("<!-- test"):
            raise Mismatch(f"{page}:{number}: this hint is not between `begin` and `end`")


def blocks_of(page: Path) -> Iterator[Block]:
    prose, hint, name = "", "", ""
    varies = False
    lines = tested_lines(page)
    for number, line in lines:
        place = f"{page}:{number}"
        if comment := re.fullmatch(r"<!-- test: (\w+) ?(.*) -->", line.strip()):
            if comment[1] == "follow":
                yield from blocks_of(page.parent / comment[2])
            elif comment[1] == "stop":
                yield Block(place, "", name=comment[2])
            elif comment[1] in {"begin", "run"}:
                if comment[2]:
                    yield Block(place, "sh", f"{comment[2]}\n", hint="setup")
            elif comment[1] == "varies":
                varies = True
            elif comment[1] in {"terminal", "fails", "repeat"}:
                hint, name = comment[1], comment[2]
            else:
                raise Mismatch(f"{place}: there is no hint {comment[1]}")
        elif fence := re.fullmatch(r" *```(\w+)", line):
            code = ""
            while (inner := next(lines, (0, "```"))[1]).strip() != "```":
                code += f"{inner}\n"
            if line.startswith(" "):
                code = textwrap.dedent(code)
            block = Block(place, fence[1], code, prose.split(". ")[-1], hint, name)
            if block.language == "console":
                yield from commands_of(block, varies=varies)
            elif "<!-- excerpt of " not in prose:
                yield block
            prose, hint, name = "", "", ""
            varies = False
        elif "```" in line or line.startswith(("    ", "<!-- test")):
            raise Mismatch(f"{place}: this line would not be tested")
        else:
            prose += f" {line}"


def steps_of(page: Path) -> list[Block]:
    """The blocks of a page, with each command's output attached to it."""
    steps: list[Block] = []
    for block in blocks_of(page):
        if block.language != "text" or block.hint == "terminal":
            steps.append(block)
        elif steps and steps[-1].language == "sh" and steps[-1].prints is None:
            steps[-1].prints = block.code
        else:
            raise Mismatch(f"{block.place}: no command prints this")
    if not any(step.prints for step in steps):
        raise Mismatch(f"{page} shows no result")
    return steps


def matches(wanted: str, printed: str) -> bool:
    first, *others = "".join(wanted.split()).split("…")
    rest = "".join(printed.split())
    if not rest.startswith(first):
        return False
    rest = rest[len(first) :]
    for part in others[:-1]:
        if part not in rest:
            return False
        rest = rest[rest.index(part) + len(part) :]
    return rest.endswith(others[-1]) if others else not rest


def patched(text: str, diff: str) -> str:
    for hunk in re.split(r"^@@.*\n", diff, flags=re.MULTILINE):
        lines = hunk.splitlines()
        old, new = ("".join(f"\n{line[1:]}" for line in lines if not line.startswith(sign)) + "\n" for sign in "+-")
        if f"\n{text}".count(old) != 1:
            raise Mismatch(f"the file does not have these lines exactly once:{old}")
        text = f"\n{text}".replace(old, new)[1:]
    return text


def until(condition: Callable[[], bool], seconds: float = PATIENCE_SECONDS) -> bool:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.05)
    return True


def reserve_ports(held: ExitStack) -> int:
    """Locks two adjacent blocks of free ports as tests/src/ports.rs does, and returns the first port."""
    user = os.environ.get("USER") or os.environ.get("LOGNAME") or "nameless"
    locks = Path(tempfile.gettempdir(), f"telegraft-test-ports-{user}")
    locks.mkdir(exist_ok=True)
    for block in range(170, 800, 2):
        first = 18_000 + block * BLOCK_PORTS
        with suppress(OSError), ExitStack() as attempt:
            for number in (block, block + 1):
                lock = attempt.enter_context((locks / f"block-{number}.lock").open("a"))
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            for port in range(first, first + len(PAGE_PORTS)):
                socket.create_server(("127.0.0.1", port)).close()
            held.push(attempt.pop_all())
            return first
    raise OSError(f"no ports are free; their locks are in {locks}")


class Shell:
    """A bash in a process group of its own, which also has what that starts with `&`."""

    def __init__(self, script: str, variables: dict[str, str], log: Path) -> None:
        self.log, self.seen = log, 0
        with log.open("w") as output:
            self.process = subprocess.Popen(
                ["bash", "-aeuo", "pipefail", "-c", script],
                cwd=variables["PWD"],
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def status(self) -> int | None:
        """The exit code so far. The process is not reaped, so nobody else gets the id of its group before `stop`."""
        ended = os.waitid(os.P_PID, self.process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return None if ended is None else ended.si_status

    def printed(self) -> str:
        return self.log.read_text(errors="replace")

    def group_runs(self) -> bool:
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with suppress(OSError):
                state, _, group = stat.read_text().rpartition(")")[2].split()[:3]
                if int(group) == self.process.pid and state != "Z":
                    return True
        return False

    def stop(self) -> None:
        if self.process.returncode is None:
            for how in (signal.SIGTERM, signal.SIGKILL):
                os.killpg(self.process.pid, how)
                until(lambda: not self.group_runs(), STOP_SECONDS)
            self.process.wait()


class Reader:
    """The folder, the ports and the terminals for one page. `held` gives them back."""

    def __init__(self, shared: Path, held: ExitStack, *, verbose: bool) -> None:
        self.shared, self.held, self.verbose = shared, held, verbose
        self.first_port = reserve_ports(held)
        self.logs = Path(held.enter_context(tempfile.TemporaryDirectory(dir=shared)))
        self.terminals: dict[str, Shell] = {}
        self.shells = 0
        self.join_token = ""
        (self.logs / "home").mkdir()
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("TELEGRAFT_")}
        # A page's module in Rust is built in its own folder, and not in that of the repository.
        inherited.pop("CARGO_TARGET_DIR", None)
        self.variables = inherited | {
            "PATH": f"{shared / 'bin'}:{os.environ['PATH']}",
            "PWD": str(self.logs / "home"),
            "PYTHON": sys.executable,
            "SAVED": str(self.logs / "variables"),
            "SETUP_LOGS": str(self.logs),
            "STAND_INS": str(HERE),
            "TELEGRAFT_HOST": f"127.0.0.1:{self.first_port}",
            "NO_COLOR": "1",
            "no_proxy": "*",
        }

    def with_own_addresses(self, text: str) -> str:
        def own(port: re.Match[str]) -> str:
            return str(self.first_port + PAGE_PORTS.index(int(port[0]))) if int(port[0]) in PAGE_PORTS else port[0]

        def on_loopback(address: re.Match[str]) -> str:
            return f"127.0.0.1:{int(address[2]) + 10 * (int(address[1]) - 1)}"

        text = text.replace("/mnt/backups", str(self.logs / "backups"))
        text = re.sub(r"\b10\.0\.0\.([1-4]):(740\d)\b", on_loopback, text)
        return re.sub(r"\b74\d\d\b", own, text)

    def start(self, script: str) -> Shell:
        script = re.sub(r"\btelegraft dev\b", f"telegraft dev --base-port {self.first_port}", script)
        self.shells += 1
        script = self.with_own_addresses(script).replace("tgj_…", self.join_token)
        shell = Shell(script, self.variables, self.logs / f"{self.shells}.log")
        self.held.callback(shell.stop)
        return shell

    def run(self, step: Block) -> str | None:
        """Runs a block once, and returns what was wrong."""
        functions = (HERE / "setups.sh").read_text() if step.hint == "setup" else ""
        shell = self.start(f"{SAVE}\n{functions}\n{step.code}")
        if not until(lambda: shell.status() is not None):
            raise Mismatch(f"the command does not end. It has printed:\n{shell.printed()}")
        self.variables = json.loads(Path(self.variables["SAVED"]).read_text())
        printed = shell.printed()
        if (shell.status() != 0) != (step.hint == "fails"):
            return f"the exit code is {shell.status()}, after:\n{printed}"
        if step.prints is not None and not matches(self.with_own_addresses(step.prints), printed):
            return f"the page shows:\n{step.prints}\nbut the command has printed:\n{printed}"
        if join_token := JOIN_TOKEN.search(printed):
            self.join_token = join_token[0]
        self.tell(step.code + printed)
        return None

    def run_until_right(self, step: Block) -> None:
        deadline = time.monotonic() + (REPEAT_SECONDS if step.hint == "repeat" else 0)
        while wrong := self.run(step):
            if time.monotonic() > deadline:
                raise Mismatch(wrong)
            time.sleep(0.2)

    def watch(self, terminal: Shell, text: str) -> None:
        def news() -> str:
            return terminal.printed()[terminal.seen :]

        def has_failed() -> bool:
            return terminal.status() is not None or bool(GAVE_UP.search(news()) and not GAVE_UP.search(text))

        wanted = f"…{self.with_own_addresses(text)}…"
        until(lambda: matches(wanted, news()) or has_failed())
        if not matches(wanted, news()):
            raise Mismatch(f"the page shows:\n{text}\nbut the terminal has printed:\n{news()}")
        self.tell(news())
        terminal.seen = len(terminal.printed())

    def edit(self, step: Block) -> None:
        names = re.findall(r"`([\w./-]+\.\w+)`", step.sentence)
        if not names:
            raise Mismatch("the sentence before this block names no file")
        file, code = Path(self.variables["PWD"], names[-1]), self.with_own_addresses(step.code)
        if step.language == "diff":
            code = patched(file.read_text(), code)
        elif "append" in step.sentence.lower():
            code = f"{file.read_text()}\n{code}"
        for terminal in self.terminals.values():
            terminal.seen = len(terminal.printed())
        file.write_text(code)

    def share_packages(self) -> None:
        """Links the packages of the first project into later ones. Their builds run `npm install`, which removes those that
        they do not list."""
        for package in self.logs.glob("home/*/package.json"):
            own, kept = package.with_name("node_modules"), self.shared / "packages"
            if own.exists() != kept.exists():
                source, target = (own, kept) if own.exists() else (kept, own)
                shutil.copytree(source, target, symlinks=True, copy_function=os.link)

    def take(self, step: Block) -> None:
        if step.language == "sh":
            if step.hint == "terminal":
                data_folder = self.logs / f"{step.name}-data"
                self.terminals[step.name] = self.start(step.code.replace("/var/lib/telegraft", str(data_folder)))
                if step.prints is not None:
                    self.watch(self.terminals[step.name], step.prints)
            else:
                self.run_until_right(step)
                self.share_packages()
        elif step.language == "text":
            self.watch(self.terminals[step.name], step.code)
        elif step.language:
            self.edit(step)
        else:
            self.terminals.pop(step.name).stop()

    def follow(self, page: Path) -> None:
        for step in steps_of(page):
            self.tell(f"--- {step.place}")
            try:
                self.take(step)
            except (Mismatch, OSError) as error:
                ends = "".join(f"\nterminal {name} ends with:\n{one.printed()[-1500:]}" for name, one in self.terminals.items())
                raise Mismatch(f"{step.place}: {error}{ends}") from error

    def tell(self, text: str) -> None:
        if self.verbose:
            print(text, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--verbose", action="store_true", help="print the commands and their output")
    parser.add_argument("pages", nargs="+", type=Path)
    arguments, failures = parser.parse_args(), 0
    program = Path(os.environ.get("TELEGRAFT_BIN", ""))
    if not program.is_file():
        parser.error("set TELEGRAFT_BIN to the program `telegraft`")
    # Unwinding stops the processes of the page.
    for how in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(how, lambda number, _: sys.exit(128 + number))
    with tempfile.TemporaryDirectory(prefix="telegraft-manual-") as shared:
        Path(shared, "bin").mkdir()
        Path(shared, "bin", "telegraft").symlink_to(program.resolve())
        for page in arguments.pages:
            begun = time.monotonic()
            try:
                with ExitStack() as held:
                    Reader(Path(shared), held, verbose=arguments.verbose).follow(page)
                print(f"ok      {page} ({time.monotonic() - begun:.0f} s)", flush=True)
            except Mismatch as mismatch:
                print(f"FAILED  {mismatch}", flush=True)
                failures += 1
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
