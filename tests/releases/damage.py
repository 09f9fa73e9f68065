#!/usr/bin/env python3
"""Has the release 0.6.0 damage the indexes of two clusters, and records them as store.py does.

That release ran a statement again when it met a value over 2 KiB, although the first run may have removed a row from
some indexes. BUILT has its `telegraft` and `modules/`. OUT gets:

    files.tar.xz    halted/: three hosts whose `main` has halted at a DELETE, with their scheduled backups;
                    silent/: three hosts that serve machines with wrong indexes; silent.tar: their backup
    reported.json   for each machine, the rows of its tables, which are read without any index
"""

import argparse
import json
import tempfile
from pathlib import Path

from hosts import Cluster, Program, ensure, until
from store import (
    IP,
    TABLES,
    Report,
    replica_of_main,
    report,
    run,
    save,
    wait_until_archived,
)

LONG_TEXT = "x" * 2100
PAGES = [
    "CREATE TABLE pages (id INTEGER PRIMARY KEY, url TEXT, owner TEXT) STRICT",
    "CREATE INDEX pages_url ON pages (url)",
    "CREATE INDEX pages_owner ON pages (owner)",
    f"INSERT INTO pages VALUES (1, '/{LONG_TEXT}', 'ada'), (2, '/shop', 'bob'), (3, '/help', 'cy')",
]
ACCOUNTS = [
    "CREATE TABLE accounts (id INTEGER PRIMARY KEY, bio TEXT, email TEXT) STRICT",
    "CREATE INDEX accounts_bio ON accounts (bio)",
    "CREATE UNIQUE INDEX accounts_email ON accounts (email)",
    f"INSERT INTO accounts VALUES (1, '{LONG_TEXT}', 'ada@example.test'), (2, 'short', 'bob@example.test')",
]
READINGS = [
    "CREATE TABLE readings (id INTEGER PRIMARY KEY, at TEXT NOT NULL, code INTEGER NOT NULL) STRICT",
    "CREATE INDEX readings_next_day ON readings (datetime(at, '+24:00'))",
    "CREATE INDEX readings_hex ON readings (printf('%#06x', code))",
    "INSERT INTO readings VALUES (1, '2027-01-01 08:00:00', 255), (2, '2027-01-02 09:30:00', 10)",
]
# The table of each machine that serves, and the writes that fill and damage it. A second run of a statement looks for
# its row in the index from which the first run has removed that, and so succeeds without a change.
# With NOT NULL columns, SQLite would keep a statement journal, and undo the first run.
SILENT = {
    "main": ("pages", [PAGES, ["UPDATE pages SET url = '/new', owner = 'eve' WHERE owner = 'ada'"]]),
    "duplicates": (
        "accounts",
        [
            ACCOUNTS,
            ["UPDATE accounts SET bio = 'new', email = 'eve@example.test' WHERE email = 'ada@example.test'"],
            ["INSERT INTO accounts VALUES (3, 'again', 'ada@example.test')"],
        ],
    ),
    "expressions": ("readings", [READINGS]),
    "sound": ("pages", [PAGES]),
}


def write(cluster: Cluster, machine: str, statements: list[str]) -> int:
    return run(cluster, machine, *({"sql": statement} for statement in statements))


def select(cluster: Cluster, machine: str, query: str) -> Report:
    return report(cluster, "sql", query, "--consistency", "linearizable", machine=machine)


def table_rows(cluster: Cluster, machine: str, table: str) -> list[Report]:
    return [select(cluster, machine, f"SELECT * FROM {table} NOT INDEXED ORDER BY id")]


def of_halted_hosts(cluster: Cluster) -> Report:
    """The log ends with the DELETE, and with the retries of its client, which has had no answer."""
    write(cluster, "main", PAGES)
    cluster.ask("machine", "snapshot", "main")
    wait_until_archived(cluster, write(cluster, "main", ["INSERT INTO pages VALUES (4, '/late', 'dee')"]))
    before = table_rows(cluster, "main", "pages")
    delete = json.dumps({"steps": [{"sql": "DELETE FROM pages WHERE id = 1"}]})
    ran = cluster.program.attempt(f"--host={cluster.address(1)}", "call", "Run", delete, "--timeout=10s")
    ensure(ran.returncode != 0, "this program does not have the fault")
    has_given_up = lambda host: "again" in replica_of_main(cluster, host).get("halted", "")
    until("all replicas to halt", lambda: all(map(has_given_up, cluster.ids)))
    return {"rows_before_delete": before, "applied_index": int(replica_of_main(cluster, 1)["appliedIndex"])}


def of_silent_hosts(cluster: Cluster) -> Report:
    machines = {}
    for machine, (table, writes) in SILENT.items():
        if machine != "main":
            cluster.ask("machine", "create", machine, "--from", "main")
        for statements in writes:
            index = write(cluster, machine, statements)
        wait_until_archived(cluster, index, machine=machine)
        machines[machine] = table_rows(cluster, machine, table)
    found = lambda machine, query: [row["id"] for row in select(cluster, machine, query)["output"]["rows"]]
    ensure(found("main", "SELECT id FROM pages WHERE owner IN ('ada', 'eve')") == [], "the index has the row")
    ensure(found("duplicates", "SELECT id FROM accounts NOT INDEXED WHERE email LIKE 'ada%'") == [1, 3], "no duplicates")
    keys = select(cluster, "expressions", "SELECT datetime(at, '+24:00') AS day, printf('%#06x', code) AS hex FROM readings")
    until("equal replicas", lambda: [cluster.ask("status", "--digest", "--machine", machine) for machine in SILENT])
    cluster.ask("backup", "../silent.tar")
    return {"machines": machines, "stored_keys": keys["output"]["rows"]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("built", type=Path, metavar="BUILT")
    parser.add_argument("out", type=Path, metavar="OUT")
    parser.add_argument("--port", type=int, default=17400, help="the first of nine free ports")
    arguments = parser.parse_args()
    built = arguments.built.absolute()
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        reported = {}
        for name, damage in (("halted", of_halted_hosts), ("silent", of_silent_hosts)):
            (folder / name / "backups").mkdir(parents=True)
            with Cluster(Program(built / "telegraft", folder / name), 3, arguments.port, TABLES, IP) as cluster:
                cluster.create()
                wait_until_archived(cluster, 0)
                cluster.ask("module", "activate", built / "modules/beacon.wasm")
                reported[name] = {"hosts": 3} | damage(cluster)
                for host in cluster.ids:
                    cluster.stop(host)
        save(folder, reported, arguments.out)


if __name__ == "__main__":
    main()
