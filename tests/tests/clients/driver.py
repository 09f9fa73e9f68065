"""Makes the calls that the test asks for with the Python library, concurrently. driver.rs describes the lines."""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
from kv.v1.kv_client import KvClient
from kv.v1.kv_pb2 import GetRequest, PutRequest
from telegraft_client import Client, Consistency, Error

clients, printing = {}, threading.Lock()


def connect(settings):
    pems = [settings[name].encode() for name in ("ca", "key", "cert") if name in settings]
    tls = grpc.ssl_channel_credentials(*pems) if pems else None
    limit = settings.get("attempt_ms", 1000) / 1000
    client = Client(
        settings["hosts"], token=settings.get("token"), tls=tls, stream=settings["stream"], attempt_timeout=limit
    )
    return client.machine(settings["machine"]) if "machine" in settings else client


def call(client, asked):
    client.observe(asked.get("observe", 0))
    if asked.get("linearizable"):
        client = client.with_consistency(Consistency.LINEARIZABLE)
    kv = KvClient(client.with_timeout(asked["timeout_ms"] / 1000))
    try:
        reply = kv.put(PutRequest(key=asked["key"])) if asked["put"] else kv.get(GetRequest(key=asked["key"]))
        answer = {"version": reply.version}
    except Error as error:
        answer = {
            "code": error.code.value[0],
            "reason": error.reason,
            "applied": error.applied.value,
            "text": str(error),
        }
    except Exception as error:
        answer = {"text": repr(error)}
    with printing:
        print(json.dumps({**answer, "id": asked["id"], "index": client.index, "host": client.host}), flush=True)


with ThreadPoolExecutor(16) as threads:
    for line in sys.stdin:
        asked = json.loads(line)
        name = json.dumps(asked["client"])
        if name not in clients:
            clients[name] = connect(asked["client"])
        threads.submit(call, clients[name], asked)
for client in clients.values():
    client.close()
