"""A client of etcd's protocol, made from the module's own .proto file."""

import importlib
import queue
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import grpc_tools
from grpc_tools import protoc

PROTO_FILE = Path(__file__).resolve().parent.parent / "proto" / "etcd.proto"
CALL_SECONDS = 20

# The classes of messages are generated at run time, so they have no static types.
Message = Any


def compile_messages() -> Any:
    """Compiles the .proto file with nested transactions as messages, which is how etcd's clients declare them."""
    source = PROTO_FILE.read_text()
    source = source.replace("bytes request_txn", "TxnRequest request_txn")
    source = source.replace("bytes response_txn", "TxnResponse response_txn")
    standard_files = Path(grpc_tools.__path__[0]) / "_proto"
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "etcd.proto").write_text(source)
        if protoc.main(["protoc", f"-I{folder}", f"-I{standard_files}", f"--python_out={folder}", "etcd.proto"]) != 0:
            raise SystemExit(f"cannot compile {PROTO_FILE}")
        sys.path.append(folder)
        return importlib.import_module("etcd_pb2")


messages = compile_messages()
METHODS = {
    method.input_type.name: method
    for service in messages.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


class Client:
    """A connection to one host. The type of a request selects its method."""

    def __init__(self, address: str) -> None:
        options = [("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 500)]
        self.channel = grpc.insecure_channel(address, options)

    def call(self, request: Message, seconds: float = CALL_SECONDS) -> Message:
        """Returns the response. Of a method that streams, it returns the first one."""
        method = METHODS[request.DESCRIPTOR.name]
        path = f"/{method.containing_service.full_name}/{method.name}"
        encoded = request.SerializeToString()
        if method.client_streaming:
            response = next(self.channel.stream_stream(path)(iter([encoded]), timeout=seconds))
        else:
            response = self.channel.unary_unary(path)(encoded, timeout=seconds)
        return getattr(messages, method.output_type.name).FromString(response)

    def is_serving(self) -> bool:
        with suppress(grpc.RpcError):
            self.call(messages.RangeRequest(key=b"any"), seconds=2)
            return True
        return False


class WatchStream:
    """A stream of watches, whose responses a thread collects."""

    def __init__(self, client: Client) -> None:
        self.requests: queue.Queue[bytes | None] = queue.Queue()
        self.responses: list[Message] = []
        self.failure: str | None = None
        self.call = client.channel.stream_stream("/etcdserverpb.Watch/Watch")(iter(self.requests.get, None))
        threading.Thread(target=self.collect, args=[self.call], daemon=True).start()

    def collect(self, responses: Iterator[bytes]) -> None:
        try:
            for response in responses:
                self.responses.append(messages.WatchResponse.FromString(response))
            self.failure = "the stream has ended"
        except grpc.RpcError as error:
            self.failure = f"{error.code().name}: {error.details()}"

    def send(self, request: Message) -> None:
        self.requests.put(request.SerializeToString())

    def close(self) -> None:
        self.requests.put(None)
        self.call.cancel()
