"""Runs a real kube-apiserver on a cluster, and creates, lists and watches objects across a failover and a swap."""

import http.client
import json
import secrets
import ssl
import subprocess
import threading
import time
from contextlib import closing, suppress
from http import HTTPStatus
from pathlib import Path

import grpc
from etcd_client import messages
from etcd_clusters import Cluster, report, require, wait_for
from launcher import CallError, Json, Launcher

NAMESPACE = "/api/v1/namespaces/check"
CONFIG_MAPS = f"{NAMESPACE}/configmaps"
OBJECTS_PER_PHASE = 20
PAGE_OBJECTS = 7
CALL_SECONDS = 30
# Both are far below their defaults, so that a short run has a compaction and the end of a lease.
COMPACTION_SECONDS = 5
EVENT_TTL_SECONDS = 5


class ApiServer(Launcher):
    """The process of kube-apiserver, and calls of it as an administrator."""

    def __init__(self, program: Path, cluster: Cluster, port: int) -> None:
        super().__init__(cluster.folder, port)
        self.program = program
        self.etcd_urls = cluster.urls()
        self.token = secrets.token_hex()
        (self.folder / "tokens.csv").write_text(f"{self.token},check,check,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", self.folder / "accounts.key"], check=True, capture_output=True)

    def start(self) -> None:
        command = [
            str(self.program),
            f"--etcd-servers={','.join(self.etcd_urls)}",
            f"--etcd-compaction-interval={COMPACTION_SECONDS}s",
            f"--event-ttl={EVENT_TTL_SECONDS}s",
            f"--bind-address={self.ip}",
            f"--secure-port={self.base_port}",
            # Kubernetes refuses a loopback address as the endpoint of its own service, so that service gets none.
            f"--advertise-address={self.ip}",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.75.0.0/24",
            "--cert-dir=certificates",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://localhost",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
        ]
        started_at = time.monotonic()
        self.launch(1, command, self.folder / "kube-apiserver.log")
        wait_for("kube-apiserver to be ready", self.is_ready)
        report(f"kube-apiserver is ready after {time.monotonic() - started_at:.1f} s")

    def is_ready(self) -> bool:
        require(self.living[1].poll() is None, "kube-apiserver has stopped")
        return self.call("GET", "/readyz")[0] == HTTPStatus.OK

    def send(self, method: str, path: str, body: Json | None, seconds: float | None) -> http.client.HTTPSConnection:
        context = ssl.create_default_context(cafile=self.folder / "certificates" / "apiserver.crt")
        connection = http.client.HTTPSConnection(self.address(1), timeout=seconds, context=context)
        headers = {"authorization": f"Bearer {self.token}", "content-type": "application/json"}
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        return connection

    def call(self, method: str, path: str, body: Json | None = None) -> tuple[int, bytes]:
        try:
            with closing(self.send(method, path, body, CALL_SECONDS)) as connection:
                response = connection.getresponse()
                return response.status, response.read()
        except (OSError, http.client.HTTPException) as error:
            raise CallError(path) from error

    def read(self, path: str) -> Json:
        status, body = self.call("GET", path)
        require(status == HTTPStatus.OK, f"GET {path}: {body!r}")
        return dict(json.loads(body))

    def write(self, method: str, path: str, body: Json | None = None) -> None:
        """Repeats a write until it has taken effect. An attempt that seemed to fail may have done so already."""
        repeated_statuses = {"POST": HTTPStatus.CONFLICT, "DELETE": HTTPStatus.NOT_FOUND}

        def attempt() -> bool:
            status, _ = self.call(method, path, body)
            return status in {HTTPStatus.OK, HTTPStatus.CREATED, repeated_statuses.get(method)}

        wait_for(f"{method} {path}", attempt)


class ConfigMaps:
    """Changes config maps, and compares a watch and listings with what it has done."""

    def __init__(self, server: ApiServer) -> None:
        self.server = server
        self.names: set[str] = set()
        self.expected_events: list[str] = []
        self.events: list[str] = []
        version = server.read(CONFIG_MAPS)["metadata"]["resourceVersion"]
        connection = server.send("GET", f"{CONFIG_MAPS}?watch=true&resourceVersion={version}", None, None)
        threading.Thread(target=self.collect_events, args=[connection], daemon=True).start()

    def collect_events(self, connection: http.client.HTTPSConnection) -> None:
        with suppress(OSError, http.client.HTTPException):
            for line in connection.getresponse():
                event = json.loads(line)
                self.events.append(f"{event['type']} {event['object']['metadata'].get('name', event['object'])}")

    def change(self, phase: str) -> None:
        """Creates objects, changes each, and deletes every fourth."""
        for number in range(OBJECTS_PER_PHASE):
            name = f"{phase}-{number:02}"
            self.server.write("POST", CONFIG_MAPS, {"metadata": {"name": name}})
            self.server.write("PUT", f"{CONFIG_MAPS}/{name}", {"metadata": {"name": name}, "data": {"phase": phase}})
            self.expected_events += [f"ADDED {name}", f"MODIFIED {name}"]
            if number % 4 == 0:
                self.server.write("DELETE", f"{CONFIG_MAPS}/{name}")
                self.expected_events.append(f"DELETED {name}")
            else:
                self.names.add(name)
        self.require_listings()
        self.require_events()
        report(f"{phase}: {len(self.names)} objects are listed, and the watch has all {len(self.events)} events")

    def require_listings(self) -> None:
        listed = [item["metadata"]["name"] for item in self.server.read(CONFIG_MAPS)["items"]]
        require(listed == sorted(self.names), f"the listing has {listed}")
        paged: list[str] = []
        token = ""
        while token or not paged:
            page = self.server.read(f"{CONFIG_MAPS}?limit={PAGE_OBJECTS}&continue={token}")
            require(page["items"], "a page of the listing is empty")
            paged += [item["metadata"]["name"] for item in page["items"]]
            token = page["metadata"].get("continue", "")
        require(paged == listed, f"the pages have {paged}")

    def require_events(self) -> None:
        wait_for("the events of the watch", lambda: len(self.events) >= len(self.expected_events), CALL_SECONDS)
        require(self.events == self.expected_events, f"the watch got {self.events}")


def is_compacted(cluster: Cluster) -> bool:
    try:
        cluster.clients[1].call(messages.RangeRequest(key=b"any", revision=1))
    except grpc.RpcError as error:
        return bool(error.code() == grpc.StatusCode.OUT_OF_RANGE)
    return False


def check_apiserver(cluster: Cluster, program: Path, port: int) -> None:
    with ApiServer(program, cluster, port) as server:
        server.start()
        server.write("POST", "/api/v1/namespaces", {"metadata": {"name": "check"}})
        event = {"metadata": {"name": "brief"}, "involvedObject": {"namespace": "check"}}
        server.write("POST", f"{NAMESPACE}/events", event)
        config_maps = ConfigMaps(server)
        config_maps.change("healthy")
        report(f"killed the leader, host {cluster.kill_leader()}")
        config_maps.change("after-failover")
        cluster.restart_dead_hosts()
        cluster.swap_module()
        config_maps.change("after-swap")

        wait_for("an event to expire", lambda: not server.read(f"{NAMESPACE}/events")["items"])
        wait_for("a compaction", lambda: is_compacted(cluster))
        report("an event has expired with its lease, and kube-apiserver has compacted the history")

        # A new process has no cache, so all that it lists comes from the store.
        server.kill(1)
        server.start()
        config_maps.require_listings()
        stored = cluster.clients[1].call(messages.RangeRequest(key=b"\x00", range_end=b"\x00", count_only=True))
        report(f"it lists the same objects; the store has {stored.count} keys at revision {stored.header.revision}")
