"""Prints the outcome of each case in the arguments, as a native test has it, on a line of its own."""

import sys

from module import module
from telegraft import Failure
from telegraft.testing import Machine

machine = Machine(module)
for name in sys.argv[1:]:
    try:
        print(machine.apply("Try", name=name).text)
    except Failure as failure:
        print(failure.message)
