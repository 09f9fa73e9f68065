"""A real S3 server with one bucket: SeaweedFS, on loopback and without telemetry."""

import http.client
import json
import subprocess
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from healing import until
from launcher import CallError

BUCKET = "papers"
KEY_ID = "telegraft"
SECRET_KEY = "the-key-of-a-test-bucket"
# Each has two ports.
SERVICES = ("s3", "filer", "master", "volume")
START_SECONDS = 120
# The bit of an entry's mode that marks a folder.
FOLDER_BIT = 1 << 31


@dataclass
class Seaweed:
    """The server. Its data outlasts a stop."""

    program: Path
    folder: Path
    base_port: int
    process: subprocess.Popen[bytes] | None = None

    def port(self, service: str) -> int:
        return self.base_port + 2 * SERVICES.index(service)

    def url(self) -> str:
        return f"http://127.0.0.1:{self.port('s3')}"

    def start(self) -> None:
        self.folder.mkdir(exist_ok=True)
        keys = [{"accessKey": KEY_ID, "secretKey": SECRET_KEY}]
        user = {"name": KEY_ID, "credentials": keys, "actions": [f"{action}:{BUCKET}" for action in ("Read", "Write", "List")]}
        (self.folder / "s3.json").write_text(json.dumps({"identities": [user]}))
        flags = (
            "-logtostderr server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.peers=none "
            "-master.volumeSizeLimitMB=1024 -volume.max=100 -volume.preStopSeconds=0 -filer.localSocket=filer.sock "
            "-s3 -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock"
        )
        flags += "".join(f" -{name}.port={self.port(name)} -{name}.port.grpc={self.port(name) + 1}" for name in SERVICES)
        with (self.folder / "log").open("a") as log:
            self.process = subprocess.Popen([self.program, *flags.split()], cwd=self.folder, stdout=log, stderr=log)
        until("SeaweedFS to start", self.is_ready, START_SECONDS)

    def is_ready(self) -> bool:
        if self.process is None or self.process.poll() is not None:
            raise SystemExit(f"SeaweedFS has ended: {(self.folder / 'log').read_text()[-2000:]}")
        self.request("s3", "GET", "/status")
        # This creates the bucket, and its volumes.
        return bool(self.request("filer", "PUT", f"/buckets/{BUCKET}/ready", b"ready"))

    def stop(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            # No flag moves these sockets.
            for name in SERVICES:
                Path(f"/tmp/seaweedfs-{name}-grpc-{self.port(name) + 1}.sock").unlink(missing_ok=True)

    def request(self, service: str, method: str, path: str, body: bytes | None = None) -> bytes:
        """Returns the body of the answer, which is empty for a missing path."""
        try:
            with closing(http.client.HTTPConnection("127.0.0.1", self.port(service), timeout=10)) as connection:
                connection.request(method, path, body, {"accept": "application/json"})
                response = connection.getresponse()
                answer = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise CallError(path) from error
        if response.status == http.HTTPStatus.NOT_FOUND:
            return b""
        if response.status >= http.HTTPStatus.BAD_REQUEST:
            raise CallError(answer)
        return answer

    def keys(self, folder: str) -> list[str]:
        """The objects below a folder of the bucket. The parts of unfinished uploads are in `.uploads`."""
        listed = json.loads(self.request("filer", "GET", f"/buckets/{BUCKET}/{folder}/?limit=10000") or "{}")
        found: list[str] = []
        for entry in listed.get("Entries") or []:
            key = entry["FullPath"].removeprefix(f"/buckets/{BUCKET}/")
            found += self.keys(key) if entry["Mode"] & FOLDER_BIT else [key]
        return found
