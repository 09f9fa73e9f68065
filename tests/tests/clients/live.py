"""Uses live reads. Takes the program `telegraft`, the process id of the first host, which it kills, and the hosts of a cluster
whose machine `main` has `kv`."""

import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
from kv.v1.kv_client import KvClient, KvLiveReads
from kv.v1.kv_pb2 import DeleteRequest, GetReply, GetRequest, PutRequest, ScanRequest
from telegraft_client import Client, Error, LiveRead, LiveReads

TELEGRAFT, FIRST_PROCESS, HOSTS = sys.argv[1], int(sys.argv[2]), sys.argv[3:]
# Seconds after which a call or a process that hangs is ended.
PATIENCE = 120


def connect() -> Client:
    return Client(HOSTS, timeout=PATIENCE)


def put(client: Client, key: str, value: str) -> None:
    KvClient(client).put(PutRequest(key=f"live/{key}", value=value.encode()))


def get(page: LiveReads, key: str) -> LiveRead[GetReply]:
    return KvLiveReads(page).get(GetRequest(key=f"live/{key}"))


def raised(kind: type[Exception], call, *arguments):
    try:
        call(*arguments)
    except kind as error:
        return error
    raise AssertionError(f"no {kind.__name__}")


def a_read_has_its_result_and_then_each_change(writer: Client) -> None:
    put(writer, "drink", "tea")
    with connect() as client, client.live() as page:
        drink = get(page, "drink")
        raised(RuntimeError, drink.result)
        assert page.next() >= writer.index and drink.result().value == b"tea"
        put(writer, "other", "unread")
        raised(TimeoutError, page.next, 0.1)
        put(writer, "drink", "milk")
        assert drink.result().value == b"tea"
        assert page.next() == page.index >= writer.index and drink.result().value == b"milk"
        assert client.index >= page.index


def reads_advance_together(writer: Client) -> None:
    with connect() as client, client.live() as page, ThreadPoolExecutor() as threads:
        put(writer, "count", "0")
        one, listed = get(page, "count"), KvLiveReads(page).scan(ScanRequest(prefix="live/count"))
        indexes = [page.next()]
        written = threads.submit(lambda: [put(writer, "count", str(count)) for count in range(1, 51)])
        for index in page:
            indexes.append(index)
            assert [item.value for item in listed.result().items] == [one.result().value]
            if one.result().value == b"50":
                break
        written.result()
        assert indexes == sorted(set(indexes)), indexes


def a_rejected_read_stays_live(writer: Client) -> None:
    with writer.live() as page:
        food = get(page, "food")
        for _ in range(2):
            page.next()
            error = raised(Error, food.result)
            assert (error.code, error.reason) == (grpc.StatusCode.NOT_FOUND, "REJECTED"), error
            put(writer, "food", "rice")
            page.next()
            assert food.result().value == b"rice"
            KvClient(writer).delete(DeleteRequest(key="live/food"))


def a_set_catches_up_and_changes(writer: Client) -> None:
    with writer.live() as page:
        first = get(page, "first")
        for key, value in ("first", "a"), ("first", "b"), ("second", "c"):
            put(writer, key, value)
            index = writer.index
            assert page.catch_up() >= index
        assert first.result().value == b"b"
        second = get(page, "second")
        page.next()
        assert (first.result().value, second.result().value) == (b"b", b"c")
        page.remove(first)
        put(writer, "first", "d")
        raised(TimeoutError, page.next, 0.1)
        put(writer, "second", "e")
        page.next()
        assert (first.result().value, second.result().value) == (b"b", b"e")


def a_refused_set_can_be_repaired(writer: Client) -> None:
    with writer.live() as page:
        reads = [get(page, "drink") for _ in range(257)]
        assert raised(Error, page.next).code is grpc.StatusCode.INVALID_ARGUMENT
        page.remove(reads.pop())
        page.next()
        assert {read.result().value for read in reads} == {b"milk"}


def another_thread_ends_a_wait(writer: Client) -> None:
    page = writer.live()
    get(page, "drink")
    page.next()
    threading.Timer(0.1, page.close).start()
    assert list(page) == []
    assert raised(Error, page.catch_up).code is grpc.StatusCode.CANCELLED


def both_sides_of_a_fork_continue(writer: Client) -> None:
    with writer.live() as page:
        forked = get(page, "forked")
        page.next()
        if not (child := os.fork()):
            signal.alarm(PATIENCE)
            try:
                put(writer, "forked", "child")
                page.next()
                os._exit(forked.result().value != b"child")
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        page.next()
        assert forked.result().value == b"child"


def a_set_starts_over_after_a_restore() -> None:
    def telegraft(*arguments: str) -> None:
        subprocess.run([TELEGRAFT, *arguments, "--host", HOSTS[0], "--timeout", f"{PATIENCE}s"], check=True)

    telegraft("backup", "live.tar", "--machine", "main")
    telegraft("restore", "live.tar", "--into", "live")
    with connect().machine("live") as client, client.live() as page:
        drink = get(page, "drink")
        put(client, "drink", "undone")
        page.next()
        assert drink.result().value == b"undone"
        telegraft("restore", "live.tar", "--into", "live", "--replace", "--yes")
        page.next()
        assert drink.result().value == b"milk"


def a_set_moves_on_from_a_killed_host(writer: Client) -> None:
    # A client that has not written is at the first host.
    with connect() as client, client.live() as page:
        drink, second = get(page, "drink"), get(page, "second")
        before = page.next()
        os.kill(FIRST_PROCESS, signal.SIGKILL)
        put(writer, "drink", "water")
        assert page.next() > before
        assert (drink.result().value, second.result().value) == (b"water", b"e")


signal.alarm(4 * PATIENCE)
with connect() as shared:
    a_read_has_its_result_and_then_each_change(shared)
    reads_advance_together(shared)
    a_rejected_read_stays_live(shared)
    a_set_catches_up_and_changes(shared)
    a_refused_set_can_be_repaired(shared)
    another_thread_ends_a_wait(shared)
    both_sides_of_a_fork_continue(shared)
    a_set_starts_over_after_a_restore()
    a_set_moves_on_from_a_killed_host(shared)
