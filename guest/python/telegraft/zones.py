"""Makes `zoneinfo` use the time zones of the package tzdata, which become part of the module, and never those of a system."""

import contextlib
import importlib.util
import os
import sys
from collections.abc import Iterator


def _packaged_folder() -> str | None:
    # This does not import the package, because the build keeps the data of each package that is imported.
    package = importlib.util.find_spec("tzdata")
    return f"{os.path.dirname(package.origin)}/zoneinfo" if package and package.origin else None


#: The folder with the zones; None if the project lacks the package.
FOLDER = _packaged_folder()


def use_packaged_zones() -> None:
    """Call it before the module's sources are imported, because their top level may load a zone."""
    if FOLDER is None:
        return
    os.environ["PYTHONTZPATH"] = FOLDER
    if zoneinfo := sys.modules.get("zoneinfo"):
        zoneinfo.reset_tzpath()


@contextlib.contextmanager
def without_system_zones() -> Iterator[None]:
    """For a call in a native test. Without the package, it finds no zone, as on a host. The test's own code does."""
    if FOLDER is not None:
        yield
        return
    import zoneinfo

    system_folders = zoneinfo.TZPATH
    zoneinfo.reset_tzpath([])
    zoneinfo.ZoneInfo.clear_cache()
    try:
        yield
    finally:
        zoneinfo.reset_tzpath(system_folders)
