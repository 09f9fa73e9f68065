#!/usr/bin/env python3
"""Has the program of a release write each kind of file that it stores, and records what it reports about them.

BUILT has the release's `telegraft` and `modules/`, with those of modules.py. OUT gets:

    files.tar.xz    one/, three/, tenants/, desk/, papers/, managed/, shops/, killed/: the data folders of a cluster each,
                    its scheduled backups and archive; managed/admin/: that cluster's profile and recovery file;
                    machine.tar and cluster.tar: backups of the three hosts; tenants.tar, desk.tar: those of these clusters;
                    projects/: a new project in each language, and the deployed ones; merged.wasm: a later version of a module
    reported.json   commands with their output, which tests/tests/upgrade repeats with the current program
"""

import argparse
import hmac
import io
import json
import lzma
import shutil
import signal
import socket
import tarfile
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, ClassVar

from hosts import HTTP, Cluster, ManagedCluster, Program, ensure, until
from sign_in import Browser, Provider

# The data folders keep their addresses, which hosts try until they have found each other. No test listens on this one.
IP = "127.77.0.1"
# The server of the tenants' pending call. A test listens there, and takes it.
SHOP_IP = "127.77.0.2"
SECRET = "only for the tests of a release"
TABLES = '[machine]\ndigest_interval = "200ms"\n[backups]\nfolder = "backups"\nlog_interval = "200ms"\n'
# Keys of the output that depend on the program, the time or the newest index.
CHANGING = {"engine", "lag_us", "failure", "default", "max", "activated_index", "origin", "database_bytes_used"}
# Longer than anybody will run the tests, in microseconds.
CENTURY_US = 100 * 365 * 86_400 * 10**6
DESK = """name = "desk"
domains = ["desk.test"]
machines.front = { module = "inbox.wasm", settings = { greeting = "hello" }, secrets.hook = { dev = "not-a-key" } }
routes."POST /hook" = { method = "Take", public = true, signature = { scheme = "github", secret = "hook" } }
routes."GET /show" = { method = "Show", public = true }
page.folder = "page"
"""
PAPERS = """name = "papers"
domains = ["papers.test"]
machines.docs = { module = "orders.wasm", settings = { revision = "NUMBER" } }
page.folder = "page"
files = { allow = { docs = "MayUpload" }, folder = "uploads" }
[sign_in]
grants = ["write@docs"]
days = 90
providers.work = { issuer = "ISSUER", client_id = "papers", allow = ["*@work.test"] }
"""
# The table `bulk` fills several chunks. A backup keeps up to 64 KiB of them in its own file, and only more in a pack.
BULK_ROWS = 36
BULK_SUMMARY = "SELECT id, note, hex(substr(noise, 1, 8)) AS head, hex(substr(noise, -8)) AS tail FROM bulk ORDER BY id"
SEARCH = "SELECT id, rank FROM text_search(notes_text, 'cafe') AS found ORDER BY id"
# Enough busy machines for a host to write bundles.
SHOPS = [f"shop-{number}" for number in range(5)]
# No follower begins an election while its leader is paused.
CALM_RAFT = '[raft]\nelection_min = "5s"\nelection_max = "10s"\n'
UNAPPLIED_WRITES = 3
Report = dict[str, Any]


class Endpoint(BaseHTTPRequestHandler):
    """Accepts what a webhook sends."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: Any, **__: Any) -> None:
        pass


class Busy(Endpoint):
    """Notes the key of each call, and asks for another attempt."""

    keys: ClassVar[set[str]] = set()

    def do_POST(self) -> None:
        self.keys.add(self.headers["idempotency-key"])
        self.send_error(503)


def lasting(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: lasting(inner) for key, inner in value.items() if key not in CHANGING}
    return [lasting(inner) for inner in value] if isinstance(value, list) else value


def report(cluster: Cluster, *arguments: str, machine: str = "") -> Report:
    output = lasting(cluster.ask(*arguments, *(["--machine", machine] if machine else [])))
    if isinstance(output, dict):
        output.pop("index", None)
    return {"arguments": arguments, "output": output}


def rows(cluster: Cluster, machine: str) -> list[Report]:
    """The definitions and all rows of a machine's tables."""
    select = lambda *what: report(cluster, "sql", *what, "--consistency", "linearizable", machine=machine)
    schema = select("--schema")
    tables = dict.fromkeys(row["table"] for row in schema["output"]["rows"])
    return [schema, *(select(f'SELECT * FROM "{table}"') for table in tables)]


def state(cluster: Cluster, machine: str) -> list[Report]:
    """All that a machine's backup has."""
    commands = [("module", "list"), *(("machine", what) for what in ("limits", "history", "alarms", "events"))]
    return rows(cluster, machine) + [report(cluster, *command, machine=machine) for command in commands]


def run(cluster: Cluster, machine: str, *steps: dict[str, Any]) -> int:
    """Has the beacon module carry out steps. Returns the entry's index."""
    return int(cluster.ask("call", "Run", json.dumps({"steps": steps}), "--machine", machine)["index"])


def link(cluster: Cluster, machine: str, key: str) -> int:
    return run(cluster, machine, {"sql": f"INSERT INTO links VALUES ('{key}', hex(randomblob(4)))"})


def point(cluster: Cluster, key: str) -> Report:
    """A write to `main`, with the rows after it. The test changes its key in the archive, to get other results."""
    return {"key": key, "index": link(cluster, "main", key), "reports": rows(cluster, "main")}


def wait_until_archived(cluster: Cluster, index: int, backups: int = 1, machine: str = "main") -> None:
    ranges = lambda: json.loads(cluster.program.run("--json", "backup", "list", f"backups/{machine}"))["ranges"]
    has_it = lambda one: one["to"]["index"] >= index and len(one["backups"]) >= backups
    until("the archive", lambda: [has_it(one) for one in ranges()] == [True])


def wait_for_checkpoint(cluster: Cluster, index: int) -> None:
    """Waits until a checkpoint has confirmed an entry of `main`, and the hosts have applied their whole logs."""

    def is_settled() -> bool:
        statuses = [json.loads(status(cluster, host))["machines"] for host in cluster.living]
        mains = [machine for machines in statuses for machine in machines if machine["machine"] == "main"]
        ends = {machine[key] for machine in mains for key in ("lastIndex", "appliedIndex")}
        return len(ends) == 1 and all(int(machine.get("verifiedIndex", 0)) > index for machine in mains)

    until("a checkpoint", is_settled)


def status(cluster: Cluster, host: int) -> str:
    with HTTP.open(f"http://{cluster.address(host)}/telegraft.v1.Cluster/Status?encoding=json&message=%7B%7D") as page:
        return str(page.read().decode())


def fill(cluster: Cluster, machine: str) -> list[Report]:
    """Gives a machine with the beacon module a little of everything. Returns reports of its events and its session."""
    cluster.ask("machine", "limits", "--set", "fuel=777000000", "--machine", machine)
    # The longest window. Ten years later, the first new entry removes the events.
    cluster.ask("machine", "events", "--age", "3650d", "--add-table", "links", "--machine", machine)
    values = "(1, 1.5, 'ü €', x'00ff'), (2, NULL, '', x''), (-9007199254740993, -1e300, NULL, NULL)"
    table = "CREATE TABLE kinds (i INTEGER PRIMARY KEY, r REAL, t TEXT, b BLOB)"
    run(cluster, machine, {"sql": table}, {"sql": f"INSERT INTO kinds VALUES {values}"})
    run(cluster, machine, {"emit": {"topic": "paid", "payload": "b3JkZXIgNw=="}}, {"send": {"key": "k", "text": "hi"}})
    alarms = [{"setAlarm": {"name": "soon", "inUs": 1}}, {"setAlarm": {"name": "late", "inUs": CENTURY_US}}]
    run(cluster, machine, *alarms)
    until("an alarm", lambda: cluster.ask("sql", "SELECT * FROM fired", "--machine", machine)["rows"] != [])
    cluster.ask("machine", "snapshot", machine)
    # The reply has the index and the time of its entry, so it shows whether a retry is applied again.
    write = json.dumps({"steps": [{"follow": {"key": "a", "other": "b"}}]})
    session = report(cluster, "call", "Run", write, "--client-id", "ada", "--request-id", "1", machine=machine)
    return [report(cluster, "watch", "--after", "0", "--count", "4", machine=machine), session]


def of_one_host(cluster: Cluster, modules: Path) -> Report:
    """A single replica writes no checkpoints: only its second backup has a digest that confirms the first point."""
    cluster.create()
    wait_until_archived(cluster, 0)
    cluster.ask("module", "activate", modules / "beacon.wasm")
    more = fill(cluster, "main")
    points = [point(cluster, "before the backup")]
    wait_until_archived(cluster, link(cluster, "main", "in the backup"))
    for tables in (TABLES + 'interval = "1s"\n', TABLES):
        cluster.stop(1)
        cluster.tables = tables
        cluster.start(1)
        cluster.wait_until_healthy()
        wait_until_archived(cluster, 0, backups=2)
    points.append(point(cluster, "after the backup"))
    wait_until_archived(cluster, points[-1]["index"])
    reported = {"hosts": 1, "machines": {"main": state(cluster, "main") + more}, "points": points}
    cluster.stop(1)
    return reported


def fill_directory(cluster: Cluster, endpoint: str) -> tuple[str, list[Report]]:
    """Gives the cluster a record of each kind. Returns a token, and the reports."""
    cluster.ask("role", "set", "analyst", "--permissions", "read,sql")
    token = cluster.ask("token", "create", "ada", "--role", "analyst@orders/*", "--role", "write@main")["token"]
    cluster.ask("token", "create", "revoked", "--role", "admin")
    cluster.ask("token", "revoke", "revoked")
    cluster.ask("grant", "set", "billing", "--role", "write", "--machine", "solo")
    cluster.ask("machine", "limits", "--defaults", "--set", "rows=4321")
    cluster.program.run("signer", "keygen", "signer.key")
    cluster.ask("signer", "add", "release", "signer.key.pub")
    (cluster.program.folder / "secret").write_text(SECRET)
    cluster.ask("webhook", "create", "paid", endpoint, "--topic", "paid", "--after", "0", "--secret-file", "secret")
    until("a delivery", lambda: cluster.ask("webhook", "list")["webhooks"][0]["position"] != "0")
    commands = [(kind, "list") for kind in ("role", "token", "grant", "signer")]
    reports = [report(cluster, *command) for command in [*commands, ("machine", "limits", "--defaults")]]
    webhooks = report(cluster, "webhook", "list")
    # The position also advances over entries without events.
    webhooks["position"] = webhooks["output"]["webhooks"][0].pop("position")
    return token, [*reports, webhooks, report(cluster, "audit", "--after", "0")]


def of_three_hosts(cluster: Cluster, modules: Path, endpoint: str) -> Report:
    cluster.create()
    wait_until_archived(cluster, 0)
    cluster.ask("module", "activate", modules / "beacon.wasm")
    cluster.ask("machine", "create", "orders/eu", "--from", "main")
    cluster.ask("machine", "create", "solo", "--replicas", "1", "--module", modules / "kv.wasm")
    cluster.ask("machine", "create", "dropped")
    cluster.ask("machine", "drop", "dropped", "--yes")
    more = {"main": fill(cluster, "main"), "orders/eu": [], "solo": []}
    # A module with another name keeps the state before it.
    link(cluster, "orders/eu", "kept")
    kept = {"machine": "orders/eu", "reports": rows(cluster, "orders/eu")}
    cluster.ask("module", "activate", modules / "kv.wasm", "--machine", "orders/eu")
    for machine in ("orders/eu", "solo"):
        for key in ("a", "b", "a"):
            cluster.ask("call", "Put", json.dumps({"key": key, "value": "dGVh"}), "--machine", machine)
            # These compact the log of one replica.
            cluster.ask("machine", "snapshot", "orders/eu")
    points = []
    for key in ("before a checkpoint", "before the next one"):
        points.append(point(cluster, key))
        wait_for_checkpoint(cluster, points[-1]["index"])
    saved = {machine: state(cluster, machine) + reports for machine, reports in more.items()}
    cluster.ask("backup", "../machine.tar", "--machine", "main")
    cluster.ask("backup", "../cluster.tar")
    token, directory = fill_directory(cluster, endpoint)
    # One host has crashed, and lacks the last write.
    cluster.kill(3)
    last = until("a write without host 3", lambda: link(cluster, "main", "without host 3"))
    wait_for_checkpoint(cluster, last)
    wait_until_archived(cluster, last)
    machines = saved | {"main": state(cluster, "main") + more["main"]}
    for host in (1, 2):
        cluster.stop(host)
    reported = {"hosts": 3, "machines": machines, "points": points, "directory": directory, "token": token}
    return reported | {"kept": kept, "backups": saved}


def fill_templates(cluster: Cluster, modules: Path) -> None:
    """Has writes create six machines from a template, and begins to roll out another module to them."""
    parts = ["--limit", "rows=1234", "--setting", "currency=EUR", "--create-on-write", "--quota", "9", "--replicas", "1"]
    cluster.ask("template", "set", "venue/*", "--module", modules / "kv.wasm", *parts)
    for number in range(6):
        cluster.ask("call", "kv.v1.Kv/Put", '{"key": "a"}', "--machine", f"venue/{number}")
    cluster.ask("module", "activate", modules / "poll.wasm", "--machine", "venue/*", "--pause-after-first", "--detach")
    until("the rollout to pause", lambda: cluster.ask("rollout", "show")["state"] == "paused")


def create_with_key(cluster: Cluster) -> None:
    """Creates a cluster that can store secrets, and the file `secret`."""
    (cluster.program.folder / "secrets.key").write_text("5e" * 32)
    (cluster.program.folder / "secret").write_text(SECRET)
    cluster.tables += '[secrets]\nkey_file = "secrets.key"\n'
    cluster.create()
    wait_until_archived(cluster, 0)


def of_tenants(cluster: Cluster, modules: Path, shop_address: str) -> Report:
    """One host with a call that waits for its server and has a secret, one for another machine, and a rollout under way."""
    create_with_key(cluster)
    cluster.ask("module", "activate", modules / "teller.wasm")
    shop = f"http://{shop_address}"
    cluster.ask("setting", "set", "opening=100")
    cluster.ask("destination", "allow", shop)
    cluster.ask("secret", "set", "pay", "--destination", shop, "--file", "secret")
    header = {"name": "authorization", "value": "Bearer ", "secret": "pay"}
    call = {"url": f"{shop}/pay", "headers": [header], "pauseMaxMs": 1000, "giveUpAfterMs": CENTURY_US // 1000}
    cluster.ask("call", "Request", json.dumps(call))
    until("an attempt", lambda: len(Busy.keys) == 1)
    # A restored machine is held, so its call of `main` stays pending.
    cluster.ask("backup", "teller.tar", "--machine", "main")
    cluster.ask("restore", "teller.tar", "--into", "held")
    cluster.ask("machine", "calls", "cancel", "--pending", "--yes", "--machine", "held")
    cluster.ask("call", "Transfer", '{"to": "main", "amount": 7}', "--machine", "held")
    fill_templates(cluster, modules)
    index = int(cluster.ask("call", "Deposit", '{"amount": 5}')["index"])
    wait_until_archived(cluster, index)
    commands = [(kind, "list") for kind in ("destination", "secret", "template")]
    reported = {
        "hosts": 1,
        "records": [report(cluster, *command) for command in commands],
        "rollout": [report(cluster, "rollout", "show")],
        "main": [*rows(cluster, "main"), report(cluster, "setting", "list", machine="main")],
        "call": {"address": shop_address, "key": Busy.keys.pop(), "authorization": f"Bearer {SECRET}"},
        "index": index,
    }
    cluster.ask("backup", "../tenants.tar")
    cluster.kill(1)
    return reported


def visit(cluster: Cluster, path: str, delivery: str = "") -> Report:
    """Sends a request to the project's domain: a signed webhook if it has the id of a delivery."""
    headers, body = {"host": "desk.test"}, delivery.encode()
    if delivery:
        signature = hmac.new(SECRET.encode(), body, "sha256").hexdigest()
        headers |= {"x-github-delivery": delivery, "x-hub-signature-256": f"sha256={signature}"}
    request = urllib.request.Request(f"http://{cluster.address(1)}{path}", body or None, headers)
    with HTTP.open(request) as page:
        answer = [page.status, page.read().decode()]
    return {"request": f"{request.get_method()} {path}", "headers": headers, "body": delivery, "answer": answer}


def deploy(cluster: Cluster, modules: Path, version: str) -> list[Report]:
    """Deploys a version of the project's module and page. Returns a visit of each, and a webhook that leaves a receipt."""
    project = cluster.program.folder.parent / "projects/desk"
    (project / "page").mkdir(parents=True, exist_ok=True)
    (project / "telegraft.toml").write_text(DESK)
    (project / "page/index.html").write_text(f"page {version}")
    module = (modules / "inbox.wasm").read_bytes()
    (project / "inbox.wasm").write_bytes(module.replace(b"inbox in version A", f"inbox in version {version}".encode()))
    cluster.ask("deploy", "../projects/desk")
    until("the page", lambda: visit(cluster, "/")["answer"] == [200, f"page {version}"])
    return [visit(cluster, "/"), visit(cluster, "/show"), visit(cluster, "/hook", f"letter-{version}")]


def of_desk(cluster: Cluster, modules: Path) -> Report:
    """One host with two deployments of a project. `main` has a text index, which is also in the state that it has kept."""
    create_with_key(cluster)
    cluster.ask("secret", "set", "hook", "--machine", "front", "--for-routes", "--file", "secret")
    deployments = [deploy(cluster, modules, version) for version in "AB"]
    cluster.ask("module", "activate", modules / "beacon.wasm")
    statements = [
        "CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT)",
        "CREATE TEXT INDEX notes_text ON notes (body)",
        "INSERT INTO notes VALUES (1, 'Tea at the Café'), (2, '東京 by train'), (3, 'CAFE, cafe')",
    ]
    run(cluster, "main", *({"sql": statement} for statement in statements))
    search = lambda: [report(cluster, "sql", SEARCH, "--consistency", "linearizable", machine="main")]
    kept = {"machine": "main", "reports": search()}
    ensure(len(search()[0]["output"]["rows"]) == 2, kept)
    cluster.ask("module", "activate", modules / "kv.wasm")
    cluster.ask("sql", "--write", "INSERT INTO notes VALUES (4, 'a later café')")
    index = int(cluster.ask("call", "Put", '{"key": "a"}')["index"])
    wait_until_archived(cluster, index)
    reported = {"hosts": 1, "deployments": deployments, "kept": kept, "index": index}
    reported |= {"main": search(), "front": rows(cluster, "front")}
    cluster.ask("backup", "../desk.tar")
    cluster.stop(1)
    return reported


def deploy_papers(cluster: Cluster, modules: Path, issuer: str, number: int) -> list[Report]:
    """Deploys a revision, which has its number in its page and in a setting. Returns a report of the settings."""
    project = cluster.program.folder.parent / "projects/papers"
    (project / "page").mkdir(parents=True, exist_ok=True)
    (project / "telegraft.toml").write_text(PAPERS.replace("ISSUER", issuer).replace("NUMBER", str(number)))
    (project / "page/index.html").write_text(f"page {number}")
    shutil.copy(modules / "orders.wasm", project)
    cluster.ask("deploy", "../projects/papers")
    return [report(cluster, "setting", "list", machine="docs")]


def signed_in(cluster: Cluster, user: str) -> Browser:
    browser = Browser(cluster.address(1), "papers.test")
    until(f"the login of {user}", lambda: browser.sign_in(user))
    return browser


def end_logins(cluster: Cluster) -> list[str]:
    """Ends one login of Ada, and all logins of Bob. Returns their cookies."""
    laptop = signed_in(cluster, "ada")
    phone = signed_in(cluster, "bob")
    cookies = [laptop.cookie_header(), phone.cookie_header()]
    laptop.send("POST", "/_telegraft/sign-out")
    cluster.ask("token", "revoke", phone.session()["user"]["id"], "--logins-of", "papers")
    for cookie in cookies:
        session = json.loads(laptop.send("POST", "/_telegraft/session", headers={"cookie": cookie}))
        ensure(not session.get("user"), f"a login has not ended: {session}")
    return cookies


def upload(cluster: Cluster, browser: Browser) -> Report:
    """Has a user upload a file, and attaches it."""
    content = "The minutes of the meeting"
    headers = {"authorization": f"Bearer {browser.session()['token']}", "content-type": "text/plain"}
    path = "/_telegraft/files?machine=docs&name=minutes.txt"
    uploaded = json.loads(until("an upload", lambda: browser.send("POST", path, content, headers)))
    cluster.ask("call", "orders.v1.Papers/Attach", json.dumps({"id": uploaded["id"]}), "--machine", "docs")
    listed = cluster.ask("call", "orders.v1.Papers/List", "--consistency", "linearizable", "--machine", "docs")
    return {"content": content, "listed": listed["reply"]["papers"][0]}


def change_bulk(cluster: Cluster, row: int, note: str) -> list[Report]:
    """Changes one row, and so only a few chunks. Returns a report of the table."""
    cluster.ask("sql", "--write", f"UPDATE bulk SET note = '{note}' WHERE id = {row}")
    return [report(cluster, "sql", BULK_SUMMARY, "--consistency", "linearizable", machine="main")]


def backups_of_main(cluster: Cluster) -> set[str]:
    return {path.name for path in cluster.program.folder.glob("backups/main/*.tar")}


def back_up_main(cluster: Cluster) -> str:
    """Restarts the host with a short interval, until it has written a backup of `main`. Returns the file's name."""
    earlier = backups_of_main(cluster)
    usual_tables = cluster.tables
    for tables in (usual_tables.replace("[backups]\n", '[backups]\ninterval = "1s"\n'), usual_tables):
        cluster.stop(1)
        cluster.tables = tables
        cluster.start(1)
        cluster.wait_until_healthy()
        until("a backup", lambda: backups_of_main(cluster) != earlier)
    (name,) = backups_of_main(cluster) - earlier
    return name


def fill_with_chunks(cluster: Cluster, modules: Path) -> Report:
    """Gives `main` a kept state, snapshots and two backups, which share most of their chunks."""
    cluster.ask("module", "activate", modules / "beacon.wasm")
    numbers = f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {BULK_ROWS})"
    statements = [
        "CREATE TABLE bulk (id INTEGER PRIMARY KEY, note TEXT, noise BLOB)",
        f"{numbers} INSERT INTO bulk SELECT i, '', randomblob(2000) FROM n",
    ]
    run(cluster, "main", *({"sql": statement} for statement in statements))
    kept = {"machine": "main", "reports": change_bulk(cluster, 1, "kept")}
    cluster.ask("module", "activate", modules / "kv.wasm")
    backups = []
    for row in (2, BULK_ROWS):
        reports = change_bulk(cluster, row, "backed up")
        cluster.ask("machine", "snapshot", "main")
        backups.append({"reports": reports, "name": back_up_main(cluster)})
    main = change_bulk(cluster, BULK_ROWS // 2, "after the backups")
    wait_until_archived(cluster, int(cluster.ask("call", "Put", '{"key": "a"}')["index"]))
    # A test rebuilds the database from this snapshot. Another engine could apply no entry that follows it.
    cluster.ask("machine", "snapshot", "main")
    group = next(one["group"] for one in cluster.ask("machine", "list")["machines"] if one["name"] == "main")
    folder = f"host-1/data/machines/{group}"
    for pattern in (f"{folder}/kept-*.state", f"{folder}/snapshots/*/*.state", "backups/main/chunks-*/*"):
        ensure(any(cluster.program.folder.glob(pattern)), f"the release has written no {pattern}")
    return {"kept": kept, "backups": backups, "main": main, "main_group": group}


def of_papers(cluster: Cluster, modules: Path, issuer: str) -> Report:
    """One host with two revisions of a project that has logins and a file. Its states and backups share chunks."""
    create_with_key(cluster)
    first_settings = deploy_papers(cluster, modules, issuer, 1)
    deploy_papers(cluster, modules, issuer, 2)
    browser = signed_in(cluster, "ada")
    logins = {"cookie": browser.cookie_header(), "user": browser.session()["user"], "ended_cookies": end_logins(cluster)}
    reported = {"hosts": 1, "first_settings": first_settings, "logins": logins, "file": upload(cluster, browser)}
    reported |= fill_with_chunks(cluster, modules)
    cluster.stop(1)
    # The tests set their host's clock to this time, at which the login and the file's link are valid.
    return reported | {"time_s": int(time.time()) + 1}


def of_managed_hosts(cluster: Cluster, modules: Path) -> Report:
    """Three hosts with rotated CAs, stored settings and a secret. The profile and the recovery file have the first CA."""
    cluster.create()
    wait_until_archived(cluster, 0)
    cluster.ask("cluster", "rotate-ca")
    cluster.ask("cluster", "config", "heal.after=7h", "requests.payload_bytes_max=64KiB", "tls.names=db.example.test")
    cluster.ask("module", "activate", modules / "kv.wasm")
    (cluster.program.folder / "secret").write_text(SECRET)
    cluster.ask("secret", "set", "hook", "--for-routes", "--file", "secret")
    token = cluster.ask("token", "create", "ada", "--role", "read@main")["token"]
    wait_until_archived(cluster, int(cluster.ask("call", "Put", '{"key": "a", "value": "cmVk"}')["index"]))
    cluster.wait_until_healthy()
    records = [report(cluster, "cluster", "config"), report(cluster, "secret", "list")]
    reported = {"hosts": 3, "records": records, "token": token}
    for host in cluster.ids:
        cluster.stop(host)
    # The tests set their clocks to this time, at which the CAs are valid.
    return reported | {"time_s": int(time.time()) + 1}


def write_to_shops(cluster: Cluster) -> bool:
    """Writes to all busy machines at once, and waits for their archives. Returns whether only bundles have the writes."""
    indexes = {}
    for machine in SHOPS:
        headers = {"content-type": "application/json", "telegraft-machine": machine}
        put = urllib.request.Request(f"http://{cluster.address(1)}/kv.v1.Kv/Put", b'{"key": "a"}', headers)
        with HTTP.open(put) as reply:
            indexes[machine] = int(reply.headers["telegraft-index"])
    for machine, index in indexes.items():
        wait_until_archived(cluster, index, machine=machine)
    segments = lambda machine: cluster.program.folder.glob(f"backups/{machine}/*/*.segment")
    return all(int(path.name[:20]) < index for machine, index in indexes.items() for path in segments(machine))


def of_shops(cluster: Cluster, modules: Path) -> Report:
    """One host whose newest entries are only in bundles. `main` imports WASI, and `spa` has run a named migration."""
    cluster.create()
    wait_until_archived(cluster, 0)
    cluster.ask("module", "activate", modules / "stamps.wasm")
    for _ in range(3):
        index = int(cluster.ask("request", "stamps/add", "--raw", "")["index"])
    wait_until_archived(cluster, index)
    cluster.ask("machine", "create", "spa", "--module", modules / "branch.wasm")
    wait_until_archived(cluster, 0, machine="spa")
    shutil.copy(modules / "merged.wasm", cluster.program.folder.parent)
    for machine in SHOPS:
        cluster.ask("machine", "create", machine, "--module", modules / "kv.wasm")
    until("writes that only bundles have", lambda: write_to_shops(cluster))
    reported = {"hosts": 1, "machines": {machine: rows(cluster, machine) for machine in ["main", "spa", *SHOPS]}}
    # A host that is asked to stop would write segments.
    cluster.kill(1)
    return reported


def replica_of_main(cluster: Cluster, host: int) -> Report:
    return next(one for one in json.loads(status(cluster, host))["machines"] if one["machine"] == "main")


def of_killed_hosts(cluster: Cluster, modules: Path) -> Report:
    """Three hosts that were killed when all had writes of `main` in their logs, and none had applied these."""
    cluster.create()
    cluster.ask("module", "activate", modules / "kv.wasm")
    cluster.ask("machine", "create", "idle", "--from", "main")
    for machine in ("idle", "main"):
        cluster.ask("call", "Put", '{"key": "a"}', "--machine", machine)
    until("equal replicas", lambda: cluster.ask("status", "--digest", "--machine", "idle"))
    reported = {"hosts": 3, "idle": rows(cluster, "idle"), "unapplied_writes": UNAPPLIED_WRITES}
    acknowledged = int(cluster.ask("call", "Put", '{"key": "acknowledged"}')["index"])
    replicas = lambda: {host: replica_of_main(cluster, host) for host in cluster.ids}
    until("the write on all hosts", lambda: all(int(one["appliedIndex"]) >= acknowledged for one in replicas().values()))
    leader = next(host for host, replica in replicas().items() if replica["role"] == "ROLE_LEADER")
    followers = [host for host in cluster.ids if host != leader]
    before = replica_of_main(cluster, leader)
    has_the_writes = lambda host: int(replica_of_main(cluster, host)["lastIndex"]) >= int(before["lastIndex"]) + UNAPPLIED_WRITES

    # The leader sends the entries to paused followers, and is paused before these can acknowledge them.
    for host in followers:
        cluster.living[host].send_signal(signal.SIGSTOP)
    connections = [HTTPConnection(cluster.address(leader)) for _ in range(UNAPPLIED_WRITES)]
    for number, connection in enumerate(connections):
        headers = {"content-type": "application/json", "telegraft-client-id": f"client-{number}", "telegraft-request-id": "1"}
        connection.request("POST", "/kv.v1.Kv/Put", '{"key": "unapplied"}', headers)
    until("the writes in the leader's log", lambda: has_the_writes(leader))
    cluster.living[leader].send_signal(signal.SIGSTOP)
    for host in followers:
        cluster.living[host].send_signal(signal.SIGCONT)
    for host in followers:
        until(f"the writes in the log of host {host}", lambda: has_the_writes(host), within_s=3)
        ensure(replica_of_main(cluster, host)["appliedIndex"] == before["appliedIndex"], f"host {host} has applied them")
    for host in cluster.ids:
        cluster.kill(host)
    return reported | {"engine": before["engine"]}


def pack(folder: Path, to: Path) -> None:
    """Writes the stored files, without compiled modules, RocksDB's own log, and the names of their owner."""
    patterns = ["*.tar", "*.wasm", "*/backups/**/*", "*/host-*/data/**/*", "*/secrets.key", "*/admin/*", "projects/**/*"]
    paths = {path for pattern in patterns for path in folder.glob(pattern)}
    paths = {path for path in paths if path.suffix != ".cwasm" and not path.name.startswith("LOG")}
    with lzma.open(to, "wb", preset=9) as packed, tarfile.open(fileobj=packed, mode="w") as archive:
        for path in sorted(paths):
            entry = archive.gettarinfo(path, str(path.relative_to(folder)))
            entry.uid, entry.gid, entry.uname, entry.gname, entry.mtime = 0, 0, "", "", int(entry.mtime)
            content = path.read_bytes() if entry.isfile() else b""
            # RocksDB's tables have the computer's name. A short one would be found by chance.
            for own in (str(folder), f"{Path.home()}/", socket.gethostname()):
                ensure(len(own) < 5 or own.encode() not in content, f"{entry.name} contains {own!r}")
            archive.addfile(entry, io.BytesIO(content))


def save(folder: Path, reported: Report, out: Path) -> None:
    pack(folder, folder / "files.tar.xz")
    out.mkdir(parents=True, exist_ok=True)
    shutil.copy(folder / "files.tar.xz", out)
    (out / "reported.json").write_text(json.dumps(reported, ensure_ascii=False, separators=(",", ":")) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("built", type=Path, metavar="BUILT")
    parser.add_argument("out", type=Path, metavar="OUT")
    parser.add_argument("--port", type=int, default=17400, help="the first of eleven free ports")
    arguments = parser.parse_args()
    built, port = arguments.built.absolute(), arguments.port
    threading.Thread(target=HTTPServer((IP, port + 9), Endpoint).serve_forever, daemon=True).start()
    threading.Thread(target=HTTPServer((SHOP_IP, port + 9), Busy).serve_forever, daemon=True).start()
    issuer = Provider.start(IP, port + 10)
    modules = built / "modules"
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        reported = {}

        def record(
            name: str, size: int, fill_cluster: Callable[..., Report], *more: str, kind: type[Cluster] = Cluster, tables: str = TABLES
        ) -> None:
            print(f"recording {name}", flush=True)
            (folder / name / "backups").mkdir(parents=True)
            with kind(Program(built / "telegraft", folder / name), size, port, tables, IP) as cluster:
                reported[name] = fill_cluster(cluster, modules, *more)

        record("one", 1, of_one_host)
        record("three", 3, of_three_hosts, f"http://{IP}:{port + 9}/events")
        record("tenants", 1, of_tenants, f"{SHOP_IP}:{port + 9}")
        record("desk", 1, of_desk)
        record("papers", 1, of_papers, issuer)
        record("managed", 3, of_managed_hosts, kind=ManagedCluster)
        record("shops", 1, of_shops)
        record("killed", 3, of_killed_hosts, tables=CALM_RAFT)
        for language in ("javascript", "python", "rust", "typescript"):
            Program(built / "telegraft", folder).run("module", "new", "poll", "--language", language, f"projects/{language}")
        save(folder, reported, arguments.out)


if __name__ == "__main__":
    main()
