"""Sends the same random requests to a store and to a real etcd, and compares their answers and their watch events."""

import time
from collections import Counter, defaultdict
from contextlib import suppress
from typing import Any

import grpc
from etcd_client import Client, Message, WatchStream, messages
from etcd_clusters import CheckError, report, require, wait_for
from google.protobuf.json_format import MessageToDict
from random_requests import RandomRequests

Json = dict[str, Any]

WATCHES_MAX = 8
NO_WATCH_ID = -1
FIRST_CHOSEN_WATCH_ID = 1_000_000
EVENT_SECONDS = 20
# etcd replays old events to new watches every 100 ms.
REPLAY_SECONDS = 0.15
SORTED_FIELDS = {1: "version", 2: "create_revision", 3: "mod_revision", 4: "value"}


def to_json(message: Message) -> Json:
    return dict(MessageToDict(message, preserving_proto_field_name=True))


def keep_only_revisions(response: Json) -> None:
    """Removes the ids of the cluster from all headers. Of nested transactions, etcd leaves the whole header empty."""
    response["header"] = response.get("header", {}).get("revision")
    for operation in response.get("responses", []):
        for kind, inner in operation.items():
            keep_only_revisions(inner)
            if kind == "response_txn":
                del inner["header"]


def answer(client: Client, request: Message) -> Json:
    """A store's answer, without what may differ between two correct stores."""
    try:
        response = to_json(client.call(request))
    except grpc.RpcError as error:
        return {"error": f"{error.code().name}: {error.details()}"}
    keep_only_revisions(response)
    kind = request.DESCRIPTOR.name
    if kind == "RangeRequest" and request.sort_target in SORTED_FIELDS:
        # Keys that tie may come in any order, so a limit may cut off any of them.
        found = response.pop("kvs", [])
        response["order"] = [pair.get(SORTED_FIELDS[request.sort_target]) for pair in found]
        if not response.get("more"):
            response["kvs"] = sorted(found, key=lambda pair: pair["key"])
    elif kind == "LeaseTimeToLiveRequest":
        response["ttl"] = min(int(response["ttl"]), 1)
        response["keys"] = sorted(response.get("keys", []))
    elif kind == "LeaseLeasesRequest":
        response["leases"] = sorted(lease["id"] for lease in response.get("leases", []))
    return response


class WatchLog:
    """What each watch of a stream has got, regardless of how its events were grouped into responses."""

    def __init__(self, client: Client) -> None:
        self.stream = WatchStream(client)
        self.read_responses = 0
        self.entries: dict[int, list[Json]] = defaultdict(list)
        self.created_ids: list[int] = []

    def update(self) -> dict[int, list[Json]]:
        require(self.stream.failure is None, f"a stream of watches has failed: {self.stream.failure}")
        for response in self.stream.responses[self.read_responses :]:
            self.read_responses += 1
            if response.created:
                self.created_ids.append(response.watch_id)
            if response.events:
                self.entries[response.watch_id] += [to_json(event) for event in response.events]
            else:
                entry = to_json(response)
                # etcd leaves the header empty if it cancels a watch for a compaction.
                entry["header"] = None if response.compact_revision else response.header.revision
                self.entries[response.watch_id].append(entry)
        return self.entries


class Comparison:
    """One run with one seed, on two empty stores."""

    def __init__(self, subject: Client, reference: Client, seed: int) -> None:
        self.subject = subject
        self.reference = reference
        self.requests = RandomRequests(seed)
        self.subject_log = WatchLog(subject)
        self.reference_log = WatchLog(reference)
        # The start revision of each open watch, by its id.
        self.open_watches: dict[int, int] = {}
        self.counts: Counter[str] = Counter()

    def run(self, operations: int) -> Counter[str]:
        steps = [self.call_unary, self.create_watch, self.cancel_watch, self.compact, self.request_progress]
        for number in range(1, operations + 1):
            self.requests.random.choices(steps, [95, 3, 0.8, 0.7, 0.5])[0]()
            if number % 500 == 0:
                report(f"{number} operations agree, at revision {self.requests.revision}")
        self.settle_watches()
        self.subject_log.stream.close()
        self.reference_log.stream.close()
        self.counts["events"] = sum("kv" in entry for log in self.subject_log.entries.values() for entry in log)
        return self.counts

    def compare_call(self, request: Message) -> Json:
        expected = answer(self.reference, request)
        actual = answer(self.subject, request)
        name = request.DESCRIPTOR.name
        require(actual == expected, f"{name} {to_json(request)}\n  etcd:    {expected}\n  subject: {actual}")
        self.counts["refusals" if "error" in expected else "answers"] += 1
        self.requests.revision = int(expected.get("header") or self.requests.revision)
        return expected

    def call_unary(self) -> None:
        self.compare_call(self.requests.unary())

    def compact(self) -> None:
        self.settle_watches()
        revision = self.requests.nearby_revision()
        if "error" not in self.compare_call(messages.CompactionRequest(revision=revision)):
            self.requests.compacted = revision
            self.counts["compactions"] += 1

    def send_to_streams(self, request: Message, watch_id: int | None) -> None:
        """Waits until both streams have answered with an entry for `watch_id`, or else with a new watch."""

        def count_answers(log: WatchLog) -> int:
            entries = log.update()
            return len(log.created_ids if watch_id is None else entries.get(watch_id, []))

        def send(log: WatchLog) -> None:
            answers_before = count_answers(log)
            log.stream.send(request)
            wait_for(f"the answer to {to_json(request)}", lambda: count_answers(log) > answers_before, EVENT_SECONDS)

        send(self.reference_log)
        send(self.subject_log)

    def create_watch(self) -> None:
        if len(self.open_watches) >= WATCHES_MAX:
            self.cancel_watch()
        request = self.requests.watch()
        if self.requests.chance(0.3):
            request.watch_id = FIRST_CHOSEN_WATCH_ID + self.counts["watches"]
        elif self.open_watches and self.requests.chance(0.1):
            request.watch_id = self.requests.random.choice(list(self.open_watches))
        self.send_to_streams(messages.WatchRequest(create_request=request), None)
        watch_id = self.reference_log.created_ids[-1]
        if watch_id != NO_WATCH_ID and not 0 < request.start_revision < self.requests.compacted:
            self.open_watches[watch_id] = request.start_revision
        self.counts["watches"] += 1

    def cancel_watch(self) -> None:
        if self.open_watches:
            self.settle_watches()
            watch_id = self.requests.random.choice(list(self.open_watches))
            del self.open_watches[watch_id]
            self.send_to_streams(messages.WatchRequest(cancel_request={"watch_id": watch_id}), watch_id)

    def request_progress(self) -> None:
        # A watch that starts in the future holds up the answer, and a newer etcd answers only if it has a watch.
        if self.open_watches and max(self.open_watches.values()) <= self.requests.revision:
            self.settle_watches()
            self.send_to_streams(messages.WatchRequest(progress_request={}), NO_WATCH_ID)
            self.counts["progress requests"] += 1

    def settle_watches(self) -> None:
        """Waits until both stores have sent the same to each watch."""
        time.sleep(REPLAY_SECONDS)
        with suppress(CheckError):
            wait_for("equal events", lambda: self.subject_log.update() == self.reference_log.update(), EVENT_SECONDS)
        actual = self.subject_log.update()
        expected = self.reference_log.update()
        for watch_id in sorted(actual.keys() | expected.keys()):
            require_equal_entries(watch_id, actual.get(watch_id, []), expected.get(watch_id, []))


def require_equal_entries(watch_id: int, actual: list[Json], expected: list[Json]) -> None:
    for position in range(max(len(actual), len(expected))):
        actual_entry = actual[position : position + 1]
        expected_entry = expected[position : position + 1]
        fault = f"entry {position} of watch {watch_id}\n  etcd:    {expected_entry}\n  subject: {actual_entry}"
        require(actual_entry == expected_entry, fault)


def encode_field(number: int, content: bytes) -> bytes:
    """A field of protobuf's wire type 2, with its length in two bytes."""
    return bytes([number << 3 | 2, len(content) & 0x7F | 0x80, len(content) >> 7]) + content


def check_deepest_transaction(subject: Client, reference: Client) -> None:
    """Native tests have a large stack, so only a host shows that the module's small one suffices."""
    request = messages.TxnRequest(success=[{"request_put": {"key": b"deep"}}]).SerializeToString()
    # Protobuf for Python refuses such a depth, so the outer levels are encoded here.
    for _ in range(127):
        operation = encode_field(messages.RequestOp.REQUEST_TXN_FIELD_NUMBER, request)
        request = encode_field(messages.TxnRequest.SUCCESS_FIELD_NUMBER, operation)
    for client in [subject, reference]:
        client.channel.unary_unary("/etcdserverpb.KV/Txn")(request, timeout=EVENT_SECONDS)
    read = messages.RangeRequest(key=b"deep")
    require(answer(subject, read) == answer(reference, read), "a transaction of 128 levels has another effect")
