"""The service of examples/queue in Python, for ../python.rs. Unlike in the example, workers have no leases."""

import dataclasses
import json

from telegraft import Failure, Module, continuity, replies


def schema_1(store):
    store.execute(
        """CREATE TABLE tickets (
            place INTEGER PRIMARY KEY, lock TEXT, owner TEXT, lease_us INTEGER, renewed_us INTEGER,
            generation INTEGER, granted_index INTEGER, UNIQUE (lock, owner))"""
    )
    store.execute("CREATE TABLE jobs (id INTEGER PRIMARY KEY, payload BLOB, worker TEXT, completion INTEGER)")
    store.execute("CREATE TABLE idle_workers (place INTEGER PRIMARY KEY, worker TEXT UNIQUE)")


module = Module(migrations=[schema_1])


@dataclasses.dataclass
class Upload:
    """The cursor of EnqueueMany."""

    jobs: int = 0


def lease_end_us(store, lock, owner):
    row = store.first("SELECT lease_us, renewed_us FROM tickets WHERE lock = ? AND owner = ?", lock, owner)
    if row is None:
        raise Failure("NOT_FOUND", "the lease has ended")
    lease_us, renewed_us = row
    return max(renewed_us, continuity.serving_since_us(store)) + lease_us


def renew(store, context, lock, owner):
    store.execute("UPDATE tickets SET renewed_us = ? WHERE lock = ? AND owner = ?", context.time_us, lock, owner)
    end_us = lease_end_us(store, lock, owner)
    store.set_alarm(json.dumps([lock, owner]), end_us)
    return (end_us - context.time_us) // 1_000


def grant_to_first(store, context, lock):
    store.execute(
        """UPDATE tickets SET generation = ?, granted_index = ?
            WHERE granted_index IS NULL AND place = (SELECT min(place) FROM tickets WHERE lock = ?)""",
        continuity.generation(store),
        context.index,
        lock,
    )


def release(store, context, lock, owner):
    store.execute("DELETE FROM tickets WHERE lock = ? AND owner = ?", lock, owner)
    store.cancel_alarm(json.dumps([lock, owner]))
    grant_to_first(store, context, lock)


@module.command
def lock(store, context, request):
    insert = "INSERT OR IGNORE INTO tickets (lock, owner, lease_us) VALUES (?, ?, ?)"
    store.execute(insert, request.lock, request.owner, request.lease_ms * 1_000)
    renew(store, context, request.lock, request.owner)
    grant_to_first(store, context, request.lock)
    return replies.answer_with(store, module.method("Granted"), {"lock": request.lock, "owner": request.owner})


@module.query
def granted(store, context, request):
    row = store.first("SELECT generation, granted_index FROM tickets WHERE lock = ? AND owner = ?", request.lock, request.owner)
    if row is None:
        raise Failure("NOT_FOUND", "the owner neither has the lock nor waits for it")
    generation, index = row
    if index is None:
        return replies.wait(store)
    return {"generation": generation, "index": index}


@module.command
def keep_alive(store, context, stream, request):
    stream.send({"remaining_ms": renew(store, context, request.lock, request.owner)})


@module.command
def unlock(store, context, request):
    release(store, context, request.lock, request.owner)


@module.on_alarm
def expire(store, context, alarm):
    lock, owner = json.loads(alarm.name)
    end_us = lease_end_us(store, lock, owner)
    if end_us > context.time_us:
        store.set_alarm(alarm.name, end_us)
    else:
        release(store, context, lock, owner)


@module.query
def holder(store, context, request):
    line = store.query("SELECT owner, generation, granted_index FROM tickets WHERE lock = ? ORDER BY place", request.lock)
    if not line:
        return {}
    owner, generation, index = line[0]
    remaining_ms = max(lease_end_us(store, request.lock, owner) - context.time_us, 0) // 1_000
    grant = {"generation": generation, "index": index}
    return {"owner": owner, "grant": grant, "remaining_ms": remaining_ms, "waiting": len(line) - 1}


def assign_job(store):
    worker = store.first("SELECT worker FROM idle_workers ORDER BY place")
    job = store.first("SELECT id FROM jobs WHERE worker IS NULL AND completion IS NULL ORDER BY id")
    if worker and job:
        store.execute("UPDATE jobs SET worker = ? WHERE id = ?", *worker, *job)
        store.execute("DELETE FROM idle_workers WHERE worker = ?", *worker)


def job_of(store, worker):
    jobs = store.dicts("SELECT id, payload FROM jobs WHERE worker = ?", worker)
    return jobs[0] if jobs else None


@module.command
def enqueue(store, context, request):
    jobs_max = int(store.setting("jobs_max") or 10_000)
    if store.first("SELECT count(*) FROM jobs WHERE completion IS NULL")[0] >= jobs_max:
        raise replies.Status("UNAVAILABLE", "the queue is full").with_detail("queue.v1.QueueFull", {"jobs_max": jobs_max})
    (job,) = store.dicts("INSERT INTO jobs (payload) VALUES (?) RETURNING id, payload", request.payload)
    assign_job(store)
    return job


@module.command
def enqueue_many(store, context, stream, request):
    enqueue(store, context, request)
    stream.set_cursor(Upload(jobs=stream.cursor(Upload).jobs + 1))


@module.on_end
def end_enqueue_many(store, context, stream):
    stream.send({"jobs": stream.cursor(Upload).jobs})


@module.command
def claim(store, context, request):
    if job_of(store, request.worker) is None:
        store.execute("INSERT OR IGNORE INTO idle_workers (worker) VALUES (?)", request.worker)
        assign_job(store)
    return replies.answer_with(store, module.method("Claimed"), {"worker": request.worker})


@module.query
def claimed(store, context, request):
    if store.first("SELECT 1 FROM idle_workers WHERE worker = ?", request.worker):
        return replies.wait(store)
    if job := job_of(store, request.worker):
        return job
    raise Failure("NOT_FOUND", "the worker neither has a job nor waits for one")


@module.command
def complete(store, context, request):
    jobs = store.dicts(
        """UPDATE jobs SET worker = NULL, completion = (SELECT count(completion) + 1 FROM jobs)
            WHERE id = ? AND worker = ? RETURNING id, payload, completion""",
        request.id,
        request.worker,
    )
    if not jobs:
        raise Failure("FAILED_PRECONDITION", "the worker does not have this job")
    return jobs[0]


@module.query
def follow(store, context, stream, request):
    stream.set_cursor(request.after_completion)
    stream.poll()


@module.on_poll
def poll_follow(store, context, stream):
    # The pages are small, so that tests need few jobs for several polls.
    select = "SELECT id, payload, completion FROM jobs WHERE completion > ? ORDER BY completion LIMIT 2"
    for job in store.dicts(select, stream.cursor(int)):
        stream.send(job)
        stream.set_cursor(job["completion"])
