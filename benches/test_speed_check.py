"""Tests speed_check.py with stand-ins for `telegraft`, which print given figures. No result depends on timing.

`make test` runs these tests. Alone: python3 -B -m unittest discover -s benches
"""

import json
import math
import os
import select
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from launcher import Json
from speed_verdicts import (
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

SCRIPT = Path(__file__).with_name("speed_check.py")
# Only a process that hangs takes this long to end.
HANG_SECONDS = 60
RATE = Figure("rate", "calls a second", "rate", tolerance=0.1, is_higher_better=True)
TIME = Figure("time", "seconds", "time", tolerance=0.1)

# As a client, the stand-in notes who has loaded whom, and runs the file that says how those hosts behave.
STAND_IN = """#!/bin/sh
if [ "$1" = module ]; then echo "$(basename "$0")" >"$5"; exit; fi
while [ "$1" != --host-binary ]; do shift; done
echo "$(basename "$0") loads $(basename "$2") with the chat of $(cat chat.wasm)" >>"$(dirname "$0")/turns"
. "$2.behavior"
"""


def latency_output(p50_ms: float | None, errors: int = 0) -> str:
    """A shell command that prints the result of the load `latency`."""
    line = {"operations": 1000, "errors": errors, "p50_ms": p50_ms, "cpu_us_per_operation": 500}
    return f"echo '{json.dumps(line)}'"


class Verdicts(unittest.TestCase):
    def test_a_loss_within_the_tolerance_is_ok(self) -> None:
        self.assertEqual(compare(RATE, [92, 92], [100, 100]).verdict, Verdict.OK)
        self.assertEqual(compare(TIME, [108, 108], [100, 100]).verdict, Verdict.OK)

    def test_a_lower_rate_and_a_longer_time_are_worse(self) -> None:
        self.assertEqual(compare(RATE, [85, 85], [100, 100]).verdict, Verdict.WORSE)
        self.assertEqual(compare(TIME, [115, 115], [100, 100]).verdict, Verdict.WORSE)

    def test_a_gain_is_ok(self) -> None:
        self.assertEqual(compare(RATE, [200], [100]).verdict, Verdict.OK)
        self.assertEqual(compare(TIME, [50], [100]).verdict, Verdict.OK)

    def test_one_disturbed_round_neither_causes_nor_hides_a_loss(self) -> None:
        self.assertEqual(compare(RATE, [100, 20, 100, 100], [100] * 4).verdict, Verdict.OK)
        self.assertEqual(compare(RATE, [80] * 4, [100, 20, 100, 100]).verdict, Verdict.WORSE)

    def test_a_change_of_the_computers_speed_between_rounds_is_no_noise(self) -> None:
        comparison = compare(RATE, [80, 40, 20, 160], [100, 50, 25, 200])
        self.assertAlmostEqual(comparison.noise, 0)
        self.assertEqual(comparison.verdict, Verdict.WORSE)

    def test_noise_excuses_a_small_loss(self) -> None:
        self.assertEqual(compare(TIME, [100, 105, 125, 130], [100] * 4).verdict, Verdict.NOISY)

    def test_no_noise_excuses_a_large_loss(self) -> None:
        self.assertEqual(compare(TIME, [50, 60, 240, 250], [100] * 4).verdict, Verdict.WORSE)

    def test_in_two_rounds_each_program_runs_once_before_each_other_one(self) -> None:
        self.assertEqual([turn_order(3, number) for number in (1, 2, 3)], [[0, 1, 2], [2, 1, 0], [0, 1, 2]])


class Results(unittest.TestCase):
    def test_a_figure_is_the_median_of_its_lines_and_hosts(self) -> None:
        self.assertEqual(read_figure(TIME, [{"time": 1}, {"time": 9}, {"time": 2}]), 2)
        self.assertEqual(read_figure(TIME, [{"time": [7, 1, 3]}]), 3)

    def test_a_condition_selects_the_lines_of_a_figure(self) -> None:
        figure = Figure("rate", "", "rate", tolerance=0.1, condition=("clients", 256))
        other_line = {"clients": 64, "rate": 1}
        self.assertEqual(read_figure(figure, [other_line, {"clients": 256, "rate": 2}]), 2)
        self.assertRaises(RunError, read_figure, figure, [other_line])

    def test_a_figure_that_was_not_measured_is_an_error(self) -> None:
        self.assertRaises(RunError, read_figure, TIME, [])
        self.assertRaises(RunError, read_figure, TIME, [{}])
        for value in (None, 0, -1, math.nan, math.inf, "1", [], [1, None]):
            with self.subTest(value):
                self.assertRaises(RunError, read_figure, TIME, [{"time": value}])

    def test_a_run_that_has_not_done_its_work_is_an_error(self) -> None:
        rollout = {"machines": 3, "upgraded": 3, "writes": 100, "failed_writes": 0}
        cases = [
            (check_calls, {"operations": 1000, "errors": 1}, [{"errors": 20}, {"errors": None}]),
            (check_calls, {"operations": 1, "errors": 0}, [{"operations": 0}]),
            (check_failover, {"operations": 9, "errors": 90, "killed_host": 1}, [{"killed_host": None}]),
            (check_machines, {"machines": 3}, [{"machines": None}]),
            (check_rollout, rollout, [{"upgraded": 2}, {"failed_writes": 5}]),
        ]
        for check, sound_line, defects in cases:
            check(sound_line)
            for defect in defects:
                with self.subTest(defect):
                    self.assertRaises(RunError, check, sound_line | defect)


class Command(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.data = self.folder / "data"

    def create_command(self, behaviors: dict[str, str], *flags: str) -> list[str | Path]:
        """The command that compares stand-ins with these names and behaviors."""
        for name, behavior in behaviors.items():
            (self.folder / name).write_text(STAND_IN)
            (self.folder / name).chmod(0o755)
            (self.folder / f"{name}.behavior").write_text(behavior)
        programs = [self.folder / name for name in behaviors]
        return [sys.executable, "-B", SCRIPT, *programs, "--data", self.data, "--only", "latency", "--json", *flags]

    def run_check(self, behaviors: dict[str, str], *flags: str) -> tuple[int, Json]:
        ran = subprocess.run(self.create_command(behaviors, *flags), capture_output=True, text=True, check=False)
        self.assertNotIn("Traceback", ran.stderr)
        self.assertEqual(list(self.data.iterdir()), [])
        return ran.returncode, json.loads(ran.stdout)

    def read_turns(self) -> list[str]:
        return (self.folder / "turns").read_text().splitlines()

    def test_one_client_loads_both_programs_in_turns_and_each_runs_its_own_modules(self) -> None:
        exit_code, summary = self.run_check({"new": latency_output(1), "old": latency_output(2)})
        self.assertEqual(exit_code, 0)
        self.assertEqual(summary["figures"]["write_p50_ms"]["ratios"], {"B": 0.5})
        new_turn = "new loads new with the chat of new"
        old_turn = "new loads old with the chat of old"
        self.assertEqual(self.read_turns(), [new_turn, old_turn, old_turn, new_turn] * 2)

    def test_all_programs_can_run_the_modules_of_one(self) -> None:
        behaviors = {"new": latency_output(1), "old": latency_output(1)}
        self.run_check(behaviors, "--rounds", "1", "--modules-of", str(self.folder / "old"))
        self.assertEqual(self.read_turns(), [f"new loads {name} with the chat of old" for name in behaviors])

    def test_a_loss_is_measured_again_and_then_fails_the_check(self) -> None:
        exit_code, summary = self.run_check({"new": latency_output(2), "old": latency_output(1)})
        self.assertEqual(exit_code, 1)
        self.assertEqual(summary["figures"]["write_p50_ms"]["verdict"], "worse")
        self.assertEqual(summary["figures"]["write_p50_ms"]["rounds"], {"A": [2] * 8, "B": [1] * 8})
        self.assertEqual(summary["figures"]["write_cpu_us"]["verdict"], "ok")

    def test_a_loss_against_any_earlier_program_fails_the_check(self) -> None:
        behaviors = {"new": latency_output(2), "old": latency_output(2), "older": latency_output(1)}
        exit_code, summary = self.run_check(behaviors, "--rounds", "1")
        self.assertEqual(exit_code, 1)
        self.assertEqual(summary["figures"]["write_p50_ms"]["ratios"], {"B": 1, "C": 2})

    def test_a_failed_run_of_either_program_fails_the_check(self) -> None:
        sound = latency_output(1)
        for broken in (f"{sound}; exit 3", "true", "echo '{'", latency_output(None), latency_output(0.1, errors=900)):
            for behaviors in ({"new": broken, "old": sound}, {"new": sound, "old": broken}):
                with self.subTest(behaviors):
                    exit_code, summary = self.run_check(behaviors)
                    self.assertEqual(exit_code, 1)
                    self.assertEqual(summary["figures"]["write_p50_ms"]["verdict"], "failed")

    def test_wrong_arguments_are_named(self) -> None:
        behaviors = {"new": "", "old": ""}
        cases = {
            "--only=latency,wrtes": "there is no load 'wrtes'",
            "--rounds=0": "not a whole number above 0",
            f"--modules-of={self.folder}/missing": "not an executable file",
            "--modules-of=/bin/false": "does not write the example modules",
            f"--data={self.folder}/new/data": "cannot create a folder",
        }
        for flag, message in cases.items():
            with self.subTest(flag):
                ran = subprocess.run(self.create_command(behaviors, flag), capture_output=True, text=True, check=False)
                self.assertEqual(ran.returncode, 2)
                self.assertIn(message, ran.stderr)

    def test_a_signal_leaves_no_process_and_no_data(self) -> None:
        # The client keeps this pipe open, so the pipe ends when the client does.
        pipe_path = self.folder / "pipe"
        os.mkfifo(pipe_path)
        behaviors = {"new": f"exec >{pipe_path}; exec sleep 600", "old": ""}
        for stop_signal in (signal.SIGINT, signal.SIGTERM):
            with (
                subprocess.Popen(self.create_command(behaviors), stderr=subprocess.DEVNULL) as script,
                pipe_path.open() as pipe,
            ):
                script.send_signal(stop_signal)
                self.assertEqual(script.wait(HANG_SECONDS), 128 + stop_signal)
                ended_pipes, _, _ = select.select([pipe], [], [], HANG_SECONDS)
                self.assertEqual(ended_pipes, [pipe])
            self.assertEqual(list(self.data.iterdir()), [])
