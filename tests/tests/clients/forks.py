"""Uses clients and subscriptions on both sides of a fork. Takes the hosts of a cluster whose machine `forks` has `beacon`."""

import ctypes
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable

import grpc
from beacon.v1.beacon_client import BeaconClient
from beacon.v1.beacon_pb2 import Script
from telegraft_client import Client, Error

HOSTS = sys.argv[1:]
# Seconds after which a child that hangs is ended.
PATIENCE = 120


def connect(stream: bool, hosts: list[str] = HOSTS) -> Client:
    return Client(hosts, stream=stream).machine("forks")


def emit(client: Client, topic: str, text: str) -> None:
    BeaconClient(client).run(Script(steps=[{"emit": {"topic": topic, "payload": text.encode()}}]))


def in_child(work: Callable[[], None], fork: Callable[[], int] = os.fork) -> None:
    if child := fork():
        status = os.waitpid(child, 0)[1]
        assert status == 0, f"the child has ended with the status {status}"
        return
    signal.alarm(PATIENCE)
    try:
        work()
    except BaseException:  # noqa: BLE001 - the child must not return to its caller
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def both_sides_continue(stream: bool) -> None:
    topic = f"sides-{stream}"
    with connect(stream) as client, client.watch(topic) as events:

        def child() -> None:
            emit(client, topic, "child")
            with connect(stream) as new:
                emit(new, topic, "new")
            assert [next(events).payload for _ in range(3)] == [b"unread", b"child", b"new"]
            client.close()

        emit(client, topic, "read")
        emit(client, topic, "unread")
        assert next(events).payload == b"read"
        in_child(child)
        emit(client, topic, "parent")
        assert [next(events).payload for _ in range(4)] == [b"unread", b"child", b"new", b"parent"]


def writes_of_other_threads_are_applied_once(stream: bool) -> None:
    topic, sent, done = f"threads-{stream}", [], threading.Event()
    with connect(stream) as client, client.watch(topic) as events:

        def write() -> None:
            while not done.is_set():
                sent.append(str(len(sent)))
                emit(client, topic, sent[-1])

        writer = threading.Thread(target=write)
        writer.start()
        try:
            for _ in range(5):
                in_child(lambda: emit(client, "other", "child"))
        finally:
            done.set()
            writer.join()
        emit(client, topic, "end")
        assert list(iter(lambda: next(events).payload.decode(), "end")) == sent


def a_fork_without_hooks_is_reported() -> None:
    # The child would wait for a thread that has asked for the interpreter's lock, so none may ask.
    sys.setswitchinterval(PATIENCE)
    with connect(True, HOSTS[:1]) as client, client.watch("raw") as events:

        def child() -> None:
            for use in (lambda: emit(client, "raw", "child"), lambda: next(events)):
                try:
                    use()
                except Error as error:
                    assert error.code is grpc.StatusCode.FAILED_PRECONDITION and "forked" in error.message, error
                else:
                    raise AssertionError("no error")
            client.close()

        emit(client, "other", "parent")
        in_child(child, ctypes.PyDLL(None).fork)


signal.alarm(2 * PATIENCE)
for streamed in (False, True):
    both_sides_continue(streamed)
    writes_of_other_threads_are_applied_once(streamed)
a_fork_without_hooks_is_reported()
