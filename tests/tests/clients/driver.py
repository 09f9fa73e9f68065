"""Makes the calls that the test asks for with the Python library, concurrently. driver.rs describes the lines."""

import json
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
from beacon.v1.beacon_client import BeaconClient
from beacon.v1.beacon_pb2 import ListenRequest, Script
from kv.v1.kv_client import KvClient
from kv.v1.kv_pb2 import GetRequest, PutRequest
from telegraft_client import Client, Consistency, Error, Event, State

clients, subscriptions, printing = {}, {}, threading.Lock()


def connect(settings):
    pems = [settings[name].encode() for name in ("ca", "key", "cert") if name in settings]
    tls = grpc.ssl_channel_credentials(*pems) if pems else None
    limit = settings.get("attempt_ms", 1000) / 1000
    token = iter(settings["tokens"]).__next__ if "tokens" in settings else settings.get("token")
    client = Client(settings["hosts"], token=token, tls=tls, stream=settings["stream"], attempt_timeout=limit)
    return client.machine(settings["machine"]) if "machine" in settings else client


def subscribe(client, asked):
    key, after = asked["key"], asked["after"]

    def read(client):
        index = BeaconClient(client).try_(Script()).index
        BeaconClient(client).run(Script(steps=[{"send": {"key": key, "text": "while reading"}}]))
        return index

    if asked["kind"] == "state":
        events = BeaconClient(client).listen(ListenRequest(key=key))
        subscriptions[asked["subscription"]] = events.resume(after, read) if after else events.with_state(read)
        return {"position": events.position}
    if asked["kind"] == "topics":
        events = client.watch(key, after=after)
    else:
        events = BeaconClient(client).listen(ListenRequest(key=key, after=after))
    subscriptions[asked["subscription"]] = events
    return {"position": events.position}


def next_update(name):
    match next(subscriptions[name]):
        case State(index):
            return {"state": index}
        case Event(position=position, payload=payload):
            return {"position": position, "event": payload.decode()}
        case signal:
            return {"position": signal.position, "event": signal.text}


def call(client, asked):
    client = client.machine(asked["anew"]) if "anew" in asked else client
    client.observe(asked.get("observe", 0))
    if asked.get("linearizable"):
        client = client.with_consistency(Consistency.LINEARIZABLE)
    kv = KvClient(client.with_timeout(asked["timeout_ms"] / 1000))
    try:
        if "subscription" in asked:
            answer = subscribe(client, asked) if "kind" in asked else next_update(asked["subscription"])
        else:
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
