"""Tells the host where the author's code is, for the log of a call that ends by a limit. Imported only in the component.

An interpreter cannot say anything once its fuel or its stack is gone. So the build adds *steps* to the author's files, some of
which report the stack beforehand: at the start of a function, in each turn of a loop, and before a line that may run long in code
without steps, such as a package. docs/modules/contract.md of Telegraft describes the lines that the host gets.
"""

import ast
import builtins
import dis
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from types import CodeType
from typing import Any, NamedTuple

from . import stacks

# The numbers of steps from one report to the next; the last number repeats. All functions have one counter, because a recursion
# may pass through many. Each loop and each line has its own, so that it is reported however long the call has run before.
_FUNCTION_INTERVALS = (32, 96, 384, 1_024)
_LOOP_INTERVALS = (16, 48, 192, 768, 1_024)
_LINE_INTERVALS = (1, 1, 2, 12, 48, 192, 768, 1_024)

# A report costs as much as a few of these calls, and none of them runs long. Too much memory has its own, exact stack.
_QUICK_OBJECTS = frozenset(["store", "context"])
_QUICK_FUNCTIONS = frozenset(
    """
    Failure abs bool bytes dict divmod enumerate float getattr hasattr int isinstance len list next print range repr reversed round
    set str super tuple type zip
    """.split()  # noqa: SIM905
)
_QUICK_METHODS = frozenset(
    """
    HasField WhichOneof add append decode emit encode endswith follow get has_role items join keys lower pop recheck setdefault
    split startswith strip unfollow upper values with_value
    """.split()  # noqa: SIM905
)

# What these store is checked against `database_bytes` only after the call, and the host then logs the position at which it was made.
_STORING_METHODS = frozenset(["http", "set_alarm"])

# The beginnings of the lines that have a stack, and the place of the function that the call runs.
_POSITION, _SCRIPT = "telegraft:at\n", "telegraft:script\n"

_IS_SILENT = "__telegraft_next__(__telegraft_counters__[{}])"

# The intervals of each counter, and the counters: each step takes an item, and reports if that is False.
_intervals: list[tuple[int, ...]] = [_FUNCTION_INTERVALS]
_counters: list[Iterator[bool]] = [itertools.repeat(True)]
vars(builtins).update(__telegraft_next__=next, __telegraft_counters__=_counters)

# The globals of `Module`, whose frames end the author's part of a stack.
_DISPATCH = vars(sys.modules[__name__.rpartition(".")[0]])


def add_steps(tree: ast.Module) -> None:
    """Adds steps to one of the author's files. They are silent until `Reporter.begin`."""
    slow_parts = _SlowParts(tree)
    # The nodes are listed first, so that the steps get no steps.
    for node in list(ast.walk(tree)):
        for name in "body", "orelse", "finalbody":
            if isinstance(block := getattr(node, name, None), list):
                block[:] = [part for statement in block for part in _with_step(statement, slow_parts)]
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            node.body.insert(ast.get_docstring(node, clean=False) is not None, _statement(0, node))
        elif isinstance(node, (ast.For, ast.AsyncFor, ast.While)):
            node.body.insert(0, _statement(_new_counter(_LOOP_INTERVALS), node))
        elif isinstance(node, ast.comprehension):
            node.ifs.insert(0, _condition(_new_counter(_LOOP_INTERVALS), node.target))
        elif isinstance(node, ast.Lambda):
            slow = slow_parts.first([node.body])
            step = _condition(_new_counter(_LINE_INTERVALS) if slow else 0, slow or node)
            node.body = ast.copy_location(ast.BoolOp(ast.And(), [step, node.body]), node.body)


class _SlowParts:
    """Finds what may run long without a step, in one file."""

    def __init__(self, tree: ast.Module) -> None:
        imports = [node for node in ast.walk(tree) if isinstance(node, ast.alias)]
        self._imported = {node.asname or node.name.partition(".")[0] for node in imports}
        self._quick = _QUICK_FUNCTIONS | {node.name for node in tree.body if isinstance(node, ast.FunctionDef)}

    def first(self, nodes: Iterable[ast.AST]) -> ast.AST | None:
        """The first such call or power in these expressions. Inner statements and lambdas have their own steps."""
        for node in nodes:
            if isinstance(node, (ast.stmt, ast.Lambda)):
                continue
            if isinstance(node, ast.Call) and not self._is_quick(node.func):
                return node
            if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Pow) and not isinstance(node.right, ast.Constant):
                return node
            if slow := self.first(ast.iter_child_nodes(node)):
                return slow
        return None

    def _is_quick(self, function: ast.expr) -> bool:
        if isinstance(function, ast.Attribute):
            owner = function.value.id if isinstance(function.value, ast.Name) else None
            if owner in _QUICK_OBJECTS:
                return function.attr not in _STORING_METHODS
            return function.attr in _QUICK_METHODS and owner not in self._imported
        return isinstance(function, ast.Name) and function.id in self._quick


def _with_step(statement: ast.stmt, slow_parts: _SlowParts) -> list[ast.stmt]:
    slow = slow_parts.first(ast.iter_child_nodes(statement))
    return [_statement(_new_counter(_LINE_INTERVALS), slow), statement] if slow else [statement]


def _new_counter(intervals: tuple[int, ...]) -> int:
    _intervals.append(intervals)
    _counters.append(_counters[0])
    return len(_counters) - 1


def _statement(counter: int, at: ast.AST) -> Any:
    return _placed(f"if not {_IS_SILENT.format(counter)}: __telegraft_report__()", at)


def _condition(counter: int, at: ast.AST) -> Any:
    return _placed(f"{_IS_SILENT.format(counter)} or __telegraft_report__()", at).value


def _placed(source: str, at: ast.AST) -> Any:
    """The tree of a statement, with the position of another node."""
    (statement,) = ast.parse(source).body
    for node in ast.walk(statement):
        ast.copy_location(node, at)
    return statement


class _Function(NamedTuple):
    """One that the library calls, with the host's lines for its start, and for each `return` by its offset."""

    code: CodeType | None
    start: str
    returns: dict[int, str]


_UNKNOWN = _Function(None, "", {})


class Reporter(stacks.Tracker):
    """Reports positions with a function that writes a line of level `debug`."""

    def __init__(self, write: Callable[[str], None]) -> None:
        self._write = write
        # The key is the function's `id`.
        self._functions: dict[int, _Function] = {}
        self._running = _UNKNOWN
        self._returned = ""
        self._reported = ""
        # Modules have no coverage tool, and `sys.monitoring` is newer than the oldest Python that runs tests.
        self._monitoring = vars(sys)["monitoring"]
        self._tool = self._monitoring.COVERAGE_ID
        self._monitoring.use_tool_id(self._tool, "telegraft")
        self._monitoring.register_callback(self._tool, self._monitoring.events.PY_RETURN, self._leave)

    def watch(self, functions: Iterable[object]) -> None:
        """Prepares for `enter` with these functions."""
        for function in functions:
            if (code := stacks.code_of(function)) and (place := stacks.place(code, code.co_firstlineno)):
                steps = [step for step in dis.get_instructions(code) if step.opname == "RETURN_VALUE"]
                lines = {step.offset: step.positions and step.positions.lineno or code.co_firstlineno for step in steps}
                returns = {offset: f"{_SCRIPT}{stacks.place(code, line)}" for offset, line in lines.items()}
                self._functions[id(function)] = _Function(code, _SCRIPT + place, returns)
                self._monitoring.set_local_events(self._tool, code, self._monitoring.events.PY_RETURN)

    def begin(self) -> None:
        """Lets the steps report from now on."""
        runs = {steps: [True] * (steps - 1) + [False] for steps in set().union(*_intervals)}
        for counter, (*first, last) in enumerate(_intervals):
            lengths = itertools.chain(first, itertools.repeat(last))
            _counters[counter] = itertools.chain.from_iterable(map(runs.__getitem__, lengths))
        vars(builtins)["__telegraft_report__"] = self.report

    def report(self) -> bool:
        """Reports the stack of the frame that calls this. That is the author's code, whose result a report must not change."""
        try:
            stack = stacks.stack(sys._getframe(1), _DISPATCH)
            if stack != self._reported:
                self._write(_POSITION + stack)
                self._reported = stack
        except Exception:  # noqa: BLE001, S110 (`suppress` needs a frame, and the recursion limit may allow no more)
            pass
        return True

    def enter(self, function: object) -> None:
        self._running = self._functions.get(id(function), _UNKNOWN)
        self._returned = self._reported = ""
        if self._running.start:
            self._write(self._running.start)

    def out_of_memory(self) -> None:
        # After any line, the host lets the memory grow again.
        self._write(_POSITION)

    def long_reply(self) -> None:
        if self._returned:
            self._write(self._returned)

    def last_place(self, function: object) -> str | None:
        return self._returned.removeprefix(_SCRIPT) or super().last_place(function)

    def _leave(self, code: CodeType, offset: int, _value: object) -> None:
        if code is self._running.code:
            self._returned = self._running.returns.get(offset, self._running.start)
            if self._reported:
                # The fuel may end while the reply is encoded, which is not the fault of the line that was last reported.
                self.long_reply()
