#!/usr/bin/env python3
"""Compares the headline figures of a build of `telegraft` with those of earlier builds, and fails if one is worse.

The programs take turns as the hosts of new clusters. The clients are always those of the first program.
The exit status is 1 if a figure is worse or a run has failed, and 2 for wrong arguments. See docs/benchmark.md.
"""

import argparse
import hashlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from launcher import Json, Launcher
from speed_verdicts import (
    Comparison,
    Figure,
    RunError,
    Verdict,
    check_calls,
    check_failover,
    check_machines,
    check_rollout,
    compare,
    read_figure,
    turn_order,
)

# The rollout begins with this module. All releases can run it, and their own chat migrates its data.
OLDEST_CHAT = Path(__file__).resolve().parent.parent / "tests/modules/contract-0.1/chat.wasm"
# A run that takes longer hangs: the longest one needs about two minutes.
RUN_SECONDS_MAX = 900
# Time for `telegraft bench` to kill its hosts and remove their data.
STOP_SECONDS_MAX = 30
# Number of a failed run's last lines that are shown. A dead host's report has up to 16.
ERROR_LINES_MAX = 20
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
# The launcher's number for the only process that it starts.
CLIENT = 1


@dataclass(frozen=True)
class Load:
    """One run of `telegraft bench`, and the figures that it gives."""

    name: str
    # `{seconds}` and `{machines}` stand for the sizes. Modules are named as in a program's folder of modules.
    arguments: str
    # Raises a `RunError` if a JSON line shows that the run does not count.
    check_line: Callable[[Json], None]
    figures: tuple[Figure, ...]
    # An even number for timed loads, so that no program runs first more often than another.
    rounds: int = 4
    machines: int = 0


def rate_figure(name: str, title: str, condition: tuple[str, object]) -> Figure:
    return Figure(name, title, "operations_per_second", tolerance=0.15, is_higher_better=True, condition=condition)


LOADS = (
    Load(
        name="writes",
        arguments="--module chat.wasm --payload 200 --clients 64,256 --warmup 1 --seconds {seconds}",
        check_line=check_calls,
        figures=(
            rate_figure("writes_64", "writes a second, 64 clients", ("clients", 64)),
            rate_figure("writes_256", "writes a second, 256 clients", ("clients", 256)),
        ),
    ),
    Load(
        name="latency",
        arguments="--module chat.wasm --payload 200 --clients 1 --to leader --warmup 1 --seconds {seconds}",
        check_line=check_calls,
        figures=(
            Figure("write_p50_ms", "p50 of one client's write, ms", "p50_ms", tolerance=0.15),
            Figure("write_cpu_us", "CPU time of that write, us", "cpu_us_per_operation", tolerance=0.15),
        ),
    ),
    Load(
        name="reads",
        arguments="--module kv.wasm --reads 100 --consistency linearizable,local --warmup 1 --seconds {seconds}",
        check_line=check_calls,
        figures=(
            rate_figure("linearizable_reads", "linearizable reads a second", ("consistency", "linearizable")),
            rate_figure("local_reads", "local reads a second", ("consistency", "local")),
        ),
    ),
    # Election timeouts are random, so the tolerance is wide, and a turn has three runs, each with a kill.
    Load(
        name="failover",
        arguments="--module chat.wasm --payload 200 --kill-leader --clients 6,6,6 --warmup 0 --seconds 1",
        check_line=check_failover,
        figures=(Figure("failover_ms", "no write after the leader's death, ms", "leader_gap_ms", tolerance=0.30),),
    ),
    Load(
        name="rollout",
        arguments="rollout --module oldest-chat.wasm --next chat.wasm --machines {machines} --seconds {seconds}",
        check_line=check_rollout,
        figures=(Figure("rollout_seconds", "rollout to {machines:,} machines, s", "rollout_seconds", tolerance=0.25),),
        rounds=2,
        machines=300,
    ),
    Load(
        name="memory",
        arguments="--module chat.wasm --idle 1 --machines {machines}",
        check_line=check_machines,
        # How much of the program's file is resident depends on the kernel's cache, and varies by more than the tolerance.
        figures=(
            Figure("idle_own_memory_mb", "idle host, {machines:,} machines, MB", "idle_own_memory_mb", tolerance=0.10),
        ),
        rounds=1,
        machines=1_000,
    ),
)


@dataclass(frozen=True)
class Program:
    """A build of `telegraft`, whose hosts are measured."""

    # A letter, which names the program in the progress and in the table.
    label: str
    path: Path
    # The folder with the modules that the hosts run.
    modules: Path


def report_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def format_value(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def run_command(command: Sequence[str | Path], folder: Path) -> list[str]:
    """Runs a command of `telegraft` in a folder, and returns the lines that it has printed."""
    log = folder / "output.log"
    log.unlink(missing_ok=True)
    # The ports are not used, because `telegraft bench` finds its own.
    with Launcher(folder, base_port=0) as launcher:
        try:
            launcher.launch(CLIENT, command, log)
            exit_code = launcher.living[CLIENT].wait(RUN_SECONDS_MAX)
        except OSError as error:
            raise RunError(f"cannot run {command[0]}: {error.strerror}") from error
        except subprocess.TimeoutExpired as error:
            raise RunError(f"the run has not ended within {RUN_SECONDS_MAX} s") from error
        finally:
            # After a kill, its hosts could still be writing while their folder is removed.
            if launcher.living:
                with suppress(subprocess.TimeoutExpired):
                    launcher.terminate(CLIENT, STOP_SECONDS_MAX)

    lines = log.read_text(errors="replace").splitlines()
    if exit_code != 0:
        raise RunError("\n  | ".join([f"the command has ended with status {exit_code}", *lines[-ERROR_LINES_MAX:]]))
    return lines


def write_modules(program: Path, folder: Path) -> None:
    """Fills a new folder with the program's example modules, and with the oldest chat."""
    folder.mkdir()
    for name in ("chat", "kv"):
        run_command([program, "module", "example", name, "--out", f"{name}.wasm"], folder)
    (folder / "oldest-chat.wasm").symlink_to(OLDEST_CHAT)


def parse_results(output: Sequence[str]) -> list[Json]:
    """The JSON lines among a run's output."""
    try:
        return [json.loads(line) for line in output if line.startswith("{")]
    except json.JSONDecodeError as error:
        raise RunError(f"the run has printed a line that is not JSON: {error.doc}") from error


class SpeedCheck:
    """The programs' turns, and their results so far. The first program is compared with each of the others."""

    def __init__(self, programs: list[Program], folder: Path, seconds: int, machines: int | None) -> None:
        self.programs = programs
        self.folder = folder
        self.seconds = seconds
        self.machines = machines
        self.started_at = time.monotonic()
        # By a figure's name and a program's label: the value of each round.
        self.values: dict[tuple[str, str], list[float]] = defaultdict(list)
        # By a load's name: why a run has failed. Such a load is not run again.
        self.errors: dict[str, str] = {}
        self.shown_warnings: set[str] = set()

    def with_sizes(self, load: Load, text: str) -> str:
        return text.format(seconds=self.seconds, machines=self.machines or load.machines)

    def measure(self, load: Load, program: Program) -> list[float]:
        """Runs a load on a new cluster of the program, and returns the value of each of its figures."""
        command: list[str | Path] = [self.programs[0].path, "bench", *self.with_sizes(load, load.arguments).split()]
        command += ["--own-cluster", "--host-binary", program.path, "--data", self.folder]
        output = run_command(command, program.modules)
        for line in output:
            if line.startswith("warning:") and line not in self.shown_warnings:
                self.shown_warnings.add(line)
                report_progress(line)

        results = parse_results(output)
        for result in results:
            load.check_line(result)
        return [read_figure(figure, results) for figure in load.figures]

    def play_round(self, load: Load, round_number: int) -> None:
        for position in turn_order(len(self.programs), round_number):
            program = self.programs[position]
            try:
                values = self.measure(load, program)
            except RunError as error:
                self.errors[load.name] = f"{load.name} on {program.path}: {error}"
                report_progress(f"error: {self.errors[load.name]}")
                return
            for figure, value in zip(load.figures, values, strict=True):
                self.values[figure.name, program.label].append(value)
            elapsed_seconds = time.monotonic() - self.started_at
            shown_values = " and ".join(map(format_value, values))
            turn_name = f"round {round_number}, {load.name}, {program.label}"
            report_progress(f"{elapsed_seconds:4.0f} s  {turn_name}: {shown_values}")

    def play_rounds(self, rounds_by_load: dict[Load, range]) -> None:
        """The loads alternate, so that a disturbance of a minute cannot spoil all rounds of one load."""
        for round_number in sorted(set().union(*rounds_by_load.values())):
            for load, round_numbers in rounds_by_load.items():
                if round_number in round_numbers and load.name not in self.errors:
                    self.play_round(load, round_number)

    def play(self, loads: Sequence[Load], rounds: int | None) -> None:
        """Plays so many rounds. Without a number, each load gets its own, and as many again if it shows a loss."""
        self.play_rounds({load: range(1, (rounds or load.rounds) + 1) for load in loads})
        if rounds is not None:
            return
        suspects = [load for load in loads if load.name not in self.errors and self.shows_loss(load)]
        if suspects:
            report_progress(f"measuring again, to confirm a loss: {', '.join(load.name for load in suspects)}")
            self.play_rounds({load: range(load.rounds + 1, 2 * load.rounds + 1) for load in suspects})

    def comparisons(self, figure: Figure) -> dict[str, Comparison]:
        """The first program's comparison with each earlier program, by that one's label."""
        first, *earlier_programs = self.programs
        values = self.values[figure.name, first.label]
        return {
            earlier.label: compare(figure, values, self.values[figure.name, earlier.label])
            for earlier in earlier_programs
        }

    def shows_loss(self, load: Load) -> bool:
        comparisons = [comparison for figure in load.figures for comparison in self.comparisons(figure).values()]
        return any(comparison.verdict != Verdict.OK for comparison in comparisons)

    def summarize_figure(self, load: Load, figure: Figure) -> Json:
        summary: Json = {"title": self.with_sizes(load, figure.title), "load": load.name, "tolerance": figure.tolerance}
        if load.name in self.errors:
            return summary | {"verdict": Verdict.FAILED}

        rounds = {program.label: self.values[figure.name, program.label] for program in self.programs}
        comparisons = self.comparisons(figure)
        verdicts = [comparison.verdict for comparison in comparisons.values()]
        return summary | {
            "verdict": max(verdicts, key=list(Verdict).index),
            "rounds": rounds,
            "medians": {label: round(median(values), 3) for label, values in rounds.items()},
            "ratios": {label: round(comparison.ratio, 3) for label, comparison in comparisons.items()},
            "noise": {label: round(comparison.noise, 3) for label, comparison in comparisons.items()},
        }

    def summarize(self, loads: Sequence[Load]) -> Json:
        """All results, as `--json` prints them."""
        figures = {figure.name: self.summarize_figure(load, figure) for load in loads for figure in load.figures}
        return {
            "passed": all(figure["verdict"] in {Verdict.OK, Verdict.NOISY} for figure in figures.values()),
            "programs": {program.label: describe_program(program) for program in self.programs},
            "figures": figures,
            "errors": list(self.errors.values()),
            "seconds": self.seconds,
            "cores": os.cpu_count(),
            "elapsed_seconds": round(time.monotonic() - self.started_at),
        }


def file_digest(file: Path) -> str:
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()


def describe_program(program: Program) -> Json:
    return {
        "path": str(program.path),
        "sha256": file_digest(program.path),
        "modules": {module.name: file_digest(module) for module in sorted(program.modules.glob("*.wasm"))},
    }


def format_ratio(figure: Json, label: str) -> str:
    """The ratio to an earlier program, with its noise. One round says nothing about the noise."""
    ratio = f"{figure['ratios'][label]:.2f}"
    if len(figure["rounds"][label]) == 1:
        return ratio
    return f"{ratio} +-{figure['noise'][label]:.2f}"


def format_table(summary: Json) -> str:
    """A line for each figure, with each program's median, and the first program's ratio to each other one."""
    labels = list(summary["programs"])
    first_label, *earlier_labels = labels
    headings = ["", *labels, *(f"{first_label}/{label}" for label in earlier_labels), "tolerance", "verdict"]
    rows = [headings]
    for figure in summary["figures"].values():
        if figure["verdict"] == Verdict.FAILED:
            medians = ["-"] * len(labels)
            ratios = ["-"] * len(earlier_labels)
        else:
            medians = [format_value(figure["medians"][label]) for label in labels]
            ratios = [format_ratio(figure, label) for label in earlier_labels]
        rows.append([figure["title"], *medians, *ratios, f"{figure['tolerance']:.0%}", figure["verdict"]])

    title_width, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return "\n".join("  ".join([title.ljust(title_width), *map(str.rjust, cells, widths)]) for title, *cells in rows)


def format_outcome(summary: Json) -> str:
    outcome = f"The check has {'passed' if summary['passed'] else 'FAILED'} after {summary['elapsed_seconds']} s."
    noisy_loads = {figure["load"] for figure in summary["figures"].values() if figure["verdict"] == Verdict.NOISY}
    if noisy_loads:
        outcome += f" Noise may hide a loss; on a quiet computer, run it with --only {','.join(sorted(noisy_loads))}."
    return outcome


def parse_program(text: str) -> Path:
    """Refuses a folder too: that of `make upgrade-check PREVIOUS=DIR` has a quick build, which any program beats."""
    program = Path(text).resolve()
    if not program.is_file() or not os.access(program, os.X_OK):
        raise argparse.ArgumentTypeError(f"{program} is not an executable file")
    return program


def parse_loads(text: str) -> list[Load]:
    known_names = [load.name for load in LOADS]
    names = text.split(",")
    for name in names:
        if name not in known_names:
            raise argparse.ArgumentTypeError(f"there is no load {name!r}; choose from {', '.join(known_names)}")
    return [load for load in LOADS if load.name in names]


def parse_count(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number above 0")
    return int(text)


def create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("program", type=parse_program, help="the build to check")
    add("earlier", type=parse_program, nargs="+", help="the builds to compare it with")
    add("--only", type=parse_loads, default=LOADS, metavar="LOAD,…", help=", ".join(load.name for load in LOADS))
    add("--rounds", type=parse_count, metavar="N", help="exactly so many rounds of each load")
    add("--seconds", type=parse_count, default=2, metavar="N", help="duration of a measurement of calls (default: 2)")
    add("--machines", type=parse_count, metavar="N", help="number of machines (default: rollout 300, memory 1000)")
    add("--modules-of", type=parse_program, metavar="PROGRAM", help="all hosts run its modules (default: their own)")
    add("--data", type=Path, default=Path(), metavar="DIR", help="a folder for the hosts' data; its disk is measured")
    add("--json", action="store_true", help="print one JSON line, and the table only on stderr")
    return parser


def stop_on_signal(signal_number: int, _frame: object) -> None:
    """Ends the script by an exception, so that it cleans up. A second Ctrl-C must not interrupt that."""
    for stop_signal in STOP_SIGNALS:
        signal.signal(stop_signal, signal.SIG_IGN)
    raise SystemExit(128 + signal_number)


def main() -> int:
    parser = create_parser()
    options = parser.parse_args()
    for stop_signal in STOP_SIGNALS:
        signal.signal(stop_signal, stop_on_signal)
    try:
        options.data.mkdir(parents=True, exist_ok=True)
        temporary_folder = tempfile.TemporaryDirectory(prefix="telegraft-speed-", dir=options.data.resolve())
    except OSError as error:
        parser.error(f"cannot create a folder in {options.data}: {error.strerror}")

    with temporary_folder as folder:
        programs = []
        for position, path in enumerate([options.program, *options.earlier]):
            label = chr(ord("A") + position)
            program = Program(label, path, modules=Path(folder, f"modules-{position}"))
            # By default each program runs its own modules, because an earlier one may lack features that today's need.
            module_source = options.modules_of or path
            try:
                write_modules(module_source, program.modules)
            except RunError as error:
                parser.error(f"{module_source} does not write the example modules of Telegraft: {error}")
            programs.append(program)
            report_progress(f"{label}: {path}, with the modules of {options.modules_of or label}")

        check = SpeedCheck(programs, Path(folder), options.seconds, options.machines)
        check.play(options.only, options.rounds)
        summary = check.summarize(options.only)

    print(f"\n{format_table(summary)}\n\n{format_outcome(summary)}", file=sys.stderr if options.json else sys.stdout)
    if options.json:
        print(json.dumps(summary))
    return 0 if summary["passed"] else 1


if __name__ == "__main__":
    sys.exit(main())
