#!/usr/bin/env python3
"""Runs an empty PostgreSQL for docs/recipes/moving.md, until its process group gets SIGTERM: postgres.py PORT"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path


def main() -> int:
    # Debian keeps the server's programs off the PATH.
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        sys.exit("error: PostgreSQL is not installed; Debian's package is postgresql")
    # The server gets the signal too. This process outlives it, to remove the data.
    signal.signal(signal.SIGTERM, lambda *_: None)
    # PostgreSQL refuses to run as root.
    user = "nobody" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory(prefix="telegraft-postgres-") as data:
        if user:
            shutil.chown(data, user)
        create = [str(initdb), "--no-sync", "--no-locale", "--auth=trust", "--username=postgres", data]
        subprocess.run(create, cwd=data, user=user, check=True)
        serve = [str(Path(initdb).resolve().with_name("postgres")), "-D", data, "-k", data, "-h", "127.0.0.1", "-p", sys.argv[1]]
        return subprocess.run(serve, cwd=data, user=user, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
