// A part of the service queue.v1.Queue, derived from its functions. The order of the fields gives them the numbers of queue.proto.

import { Module, Status, answerWith, command, linearizable, query, v, wait } from "./.telegraft/index.js";
import { JOBS_MAX, addJob, holderOf, jobsAfter, joinLine, leaveLine, requireTicket, schema1 } from "./tables.js";

const Ticket = v.message("Ticket", { lock: v.string(), owner: v.string() });
const Grant = v.message("Grant", { generation: v.uint64(), index: v.uint64() });
const NewJob = v.message("NewJob", { payload: v.bytes() });
const Job = v.message("Job", { id: v.uint64(), payload: v.bytes() });
const QueueFull = v.message("QueueFull", { jobsMax: v.uint32() });

const granted = query(Ticket, Grant, (store, context, { lock, owner }) => {
  requireTicket(store, context, lock, owner);
  const holder = holderOf(store, lock);
  return holder?.owner === owner ? { generation: holder.generation, index: holder.id } : wait(store);
});

const lock = command(Ticket, Grant, (store, context, ticket) => {
  joinLine(store, context, ticket.lock, ticket.owner);
  return answerWith(store, granted, ticket);
});

const unlock = command(Ticket, (store, _context, { lock, owner }) => leaveLine(store, lock, owner));

const holder = linearizable(query({ lock: v.string() }, (store, _context, { lock }) => ({ owner: holderOf(store, lock)?.owner ?? "" })));

const keepAlive = command(v.requests(Ticket), v.replies({ remainingMs: v.uint32() }), {
  message(store, context, { lock, owner }, stream) {
    requireTicket(store, context, lock, owner);
    stream.send({ remainingMs: 1000 });
  },
});

const enqueue = command(NewJob, Job, (store, _context, { payload }) => {
  if (jobsAfter(store, 0n).length >= JOBS_MAX) {
    throw new Status("UNAVAILABLE", "the queue is full").withDetail(QueueFull, { jobsMax: JOBS_MAX });
  }
  return addJob(store, payload);
});

const enqueueMany = command(v.requests(NewJob), { jobs: v.uint32() }, {
  cursor: 0,
  message(store, _context, { payload }, stream) {
    addJob(store, payload);
    stream.cursor += 1;
  },
  end(_store, _context, stream) {
    stream.send({ jobs: stream.cursor });
  },
});

const follow = query({ afterCompletion: v.uint64() }, v.replies(Job), {
  cursor: 0n,
  message(_store, _context, { afterCompletion }, stream) {
    stream.cursor = afterCompletion;
    stream.poll();
  },
  poll(store, _context, stream) {
    for (const job of jobsAfter(store, stream.cursor)) {
      stream.send(job);
      stream.cursor = job.id;
    }
  },
});

export default new Module({
  migrations: [schema1],
  commands: { lock, unlock, keepAlive, enqueue, enqueueMany },
  queries: { granted, holder, follow },
  details: [QueueFull],
});
