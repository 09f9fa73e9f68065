"""What componentize-py imports: the exports of the project's library, of any release.

The build must name the module's world before the sources run, and only they know whether the module has a downgrade,
and which imports it needs. So this file records the answer, and the build runs again if it has named another world.
"""

import importlib
import os
import sys

from wit_world import exports

# In the wrong world, the import must still get as far as the answer.
vars(exports).setdefault("Downgrade", object)
component = importlib.import_module("telegraft.component")

Machine = component.Machine
Downgrade = getattr(component, "Downgrade", object)

# A component imports all of its world, and each further interface needs a higher feature level.
if "telegraft.cancellation" in sys.modules:
    world = "state-machine-with-cancellation"
elif any(f"telegraft.{name}" in sys.modules for name in ("replies", "continuity", "tokens")):
    world = "full-state-machine"
elif "telegraft.files" in sys.modules:
    world = "state-machine-with-files"
else:
    world = "state-machine"

with open(f"{os.path.dirname(__file__)}/world", "w", encoding="utf-8") as file:
    file.write(world if Downgrade is object else f"reversible-{world}")
