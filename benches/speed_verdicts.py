"""The decisions of speed_check.py: the order of the turns, which results of a run count, and whether a figure is worse.

Nothing here starts a process or reads a clock.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from statistics import median

from launcher import Json

# Without this limit, no loss would fail the check on a computer that is noisy enough.
EXCUSED_NOISE_MAX = 0.15
# A host that refuses calls has less work, so a run with a larger share of failures could look better than it is.
FAILED_SHARE_MAX = 0.01


class RunError(Exception):
    """A run has failed, or has not measured what it should."""


class Verdict(StrEnum):
    OK = "ok"
    # The loss exceeds the tolerance, but by less than the noise.
    NOISY = "noisy"
    WORSE = "worse"
    # A run has failed, so there is no figure.
    FAILED = "failed"


@dataclass(frozen=True)
class Figure:
    """A number by which programs are compared."""

    name: str
    title: str
    # The figure's key in the JSON lines of `telegraft bench`.
    key: str
    # The loss that is accepted, as a share of the earlier program's figure.
    tolerance: float
    is_higher_better: bool = False
    # The key and the value that mark the figure's lines, if a run also prints other lines.
    condition: tuple[str, object] | None = None


@dataclass(frozen=True)
class Comparison:
    """How a figure of the program relates to that of an earlier program."""

    ratio: float
    noise: float
    verdict: Verdict


def turn_order(program_count: int, round_number: int) -> list[int]:
    """The programs' positions in the order of their turns. In two rounds, each runs once before each other one."""
    positions = list(range(program_count))
    return positions if round_number % 2 == 1 else positions[::-1]


def read_count(line: Json, key: str) -> int:
    count = line.get(key)
    if not isinstance(count, int):
        raise RunError(f"the run has not reported {key}")
    return count


def check_failed_share(answered_calls: int, failed_calls: int) -> None:
    if answered_calls == 0:
        raise RunError("no call was answered")
    all_calls = answered_calls + failed_calls
    if failed_calls > FAILED_SHARE_MAX * all_calls:
        raise RunError(f"{failed_calls} of {all_calls} calls have failed")


def check_calls(line: Json) -> None:
    """Refuses a run whose calls have not succeeded."""
    check_failed_share(read_count(line, "operations"), read_count(line, "errors"))


def check_failover(line: Json) -> None:
    """Refuses a run without a kill, whose gap would be very short. Failed attempts are expected."""
    read_count(line, "killed_host")
    check_failed_share(read_count(line, "operations"), failed_calls=0)


def check_machines(line: Json) -> None:
    """Refuses a run that has measured idle hosts without machines."""
    read_count(line, "machines")


def check_rollout(line: Json) -> None:
    """Refuses a rollout that has left out machines, or has made writes fail."""
    machines = read_count(line, "machines")
    upgraded_machines = read_count(line, "upgraded")
    if upgraded_machines != machines:
        raise RunError(f"the rollout has upgraded {upgraded_machines} of {machines} machines")
    check_failed_share(read_count(line, "writes"), read_count(line, "failed_writes"))


def read_figure(figure: Figure, lines: Sequence[Json]) -> float:
    """The figure of one run. If the run has measured it several times, or for several hosts, the median counts."""
    if figure.condition is not None:
        key, wanted = figure.condition
        lines = [line for line in lines if line.get(key) == wanted]
    if not lines:
        raise RunError(f"the run has printed no line for {figure.name}")

    values: list[float] = []
    for line in lines:
        reported = line.get(figure.key)
        for value in reported if isinstance(reported, list) and reported else [reported]:
            # A time or a size of 0 would be the best result of all, but means that nothing was measured.
            if not isinstance(value, int | float) or not 0 < value < math.inf:
                raise RunError(f"the run has not measured {figure.name}: {figure.key} is {reported}")
            values.append(value)
    return median(values)


def compare(figure: Figure, values: Sequence[float], earlier_values: Sequence[float]) -> Comparison:
    """Compares the program's figure with that of an earlier program. Both have one value for each round."""
    # The turns of a round follow each other, so their ratio cancels a slow change of the computer's speed.
    ratios = [value / earlier_value for value, earlier_value in zip(values, earlier_values, strict=True)]
    ratio = median(ratios)
    # Unlike a range or a standard deviation, this median ignores a single disturbed round.
    noise = median(abs(round_ratio - ratio) for round_ratio in ratios)
    loss = 1 - ratio if figure.is_higher_better else ratio - 1

    if loss <= figure.tolerance:
        verdict = Verdict.OK
    elif loss <= figure.tolerance + min(noise, EXCUSED_NOISE_MAX):
        verdict = Verdict.NOISY
    else:
        verdict = Verdict.WORSE
    return Comparison(ratio, noise, verdict)
