// The same as derived.ts, for proto/queue/v1/queue.proto. The test does not call the methods that do nothing.

import { Module, Status, answerWith, wait, type Handler, type StreamHandler } from "./.telegraft/index.js";
import { JOBS_MAX, addJob, holderOf, jobsAfter, joinLine, leaveLine, requireTicket, schema1 } from "./tables.js";

const granted: Handler<"Granted"> = (store, context, { lock, owner }) => {
  requireTicket(store, context, lock, owner);
  const holder = holderOf(store, lock);
  return holder?.owner === owner ? { generation: holder.generation, index: holder.id } : wait(store);
};

const lock: Handler<"Lock"> = (store, context, { lock, owner }) => {
  joinLine(store, context, lock, owner);
  return answerWith(store, granted, { lock, owner });
};

const unlock: Handler<"Unlock"> = (store, _context, { lock, owner }) => leaveLine(store, lock, owner);

const holder: Handler<"Holder"> = (store, _context, { lock }) => ({ owner: holderOf(store, lock)?.owner });

const keepAlive: StreamHandler<"KeepAlive"> = {
  message(store, context, { lock, owner }, stream) {
    requireTicket(store, context, lock, owner);
    stream.send({ remainingMs: 1000 });
  },
};

const enqueue: Handler<"Enqueue"> = (store, _context, { payload }) => {
  if (jobsAfter(store, 0n).length >= JOBS_MAX) {
    throw new Status("UNAVAILABLE", "the queue is full").withDetail("queue.v1.QueueFull", { jobsMax: JOBS_MAX });
  }
  return addJob(store, payload);
};

const enqueueMany: StreamHandler<"EnqueueMany", number> = {
  cursor: 0,
  message(store, _context, { payload }, stream) {
    addJob(store, payload);
    stream.cursor += 1;
  },
  end(_store, _context, stream) {
    stream.send({ jobs: stream.cursor });
  },
};

const follow: StreamHandler<"Follow", bigint> = {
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
};

export default new Module({
  migrations: [schema1],
  commands: { lock, unlock, keepAlive, enqueue, enqueueMany, claim() {}, complete() {} },
  queries: { granted, holder, follow, claimed() {} },
});
