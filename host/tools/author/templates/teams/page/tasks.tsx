// A team's live list of tasks, and the form that adds one with an attachment.

import { Code, createClient } from "@connectrpc/connect";
import { useEffect, useState } from "react";

import { Form, Problem, useAction } from "./action.js";
import { roster } from "./cluster.js";
import type { Client } from "./generated/client/index.js";
import { usePages } from "./generated/client/react.js";
import { Roster } from "./generated/roster_pb.js";
import { Team } from "./generated/team_pb.js";

export function Tasks({ team, machine }: { team: string; machine: Client }) {
  const list = usePages(machine, Team.method.listTasks, {}, ({ next }) => next && { start: next });
  const tasks = list.value?.flatMap((page) => page.tasks);
  const { attempt, error } = useAction();

  // After a restore, the team's machine refuses even its members until the roster has admitted them again.
  const isRefused = list.error?.code === Code.PermissionDenied;
  useEffect(() => {
    if (isRefused) void attempt(createClient(Roster, roster).rejoin({ team }));
  }, [isRefused, team]);

  function setDone(id: bigint, done: boolean) {
    // The check mark shows at once, and disappears if the write fails.
    const optimistic = machine.withOptimistic(Team.method.listTasks, (reply) => {
      for (const task of reply.tasks) if (task.id === id) task.done = done;
    });
    return attempt(createClient(Team, optimistic).setDone({ id, done }));
  }

  return (
    <section className="card">
      <NewTask machine={machine} />
      <Problem error={error ?? list.error} />
      <ul>
        {tasks?.map(({ id, title, author, done, file }) => (
          <li key={id}>
            <input id={`task-${id}`} type="checkbox" checked={done} onChange={() => setDone(id, !done)} />
            <div className="grow">
              <label htmlFor={`task-${id}`}>{title}</label>
              <small>{author}{file && <> · <a href={file.download} download>{file.name}</a> · {sizeOf(Number(file.size))}</>}</small>
              {file?.image && <img src={file.image} alt={file.name} loading="lazy" />}
            </div>
            <button className="quiet" aria-label={`Delete ${title}`} onClick={() => attempt(createClient(Team, machine).deleteTask({ id }))}>×</button>
          </li>
        ))}
      </ul>
      {tasks?.length === 0 && <p className="empty">Nothing to do yet.</p>}
      {list.hasMore && <button onClick={list.loadMore}>Show older tasks</button>}
    </section>
  );
}

function NewTask({ machine }: { machine: Client }) {
  const [sending, setSending] = useState<{ fraction: number; canceler: AbortController }>();

  async function upload(file: File): Promise<string> {
    const canceler = new AbortController();
    try {
      const { id } = await machine.upload(file, { signal: canceler.signal, onProgress: (fraction) => setSending({ fraction, canceler }) });
      return id;
    } finally {
      setSending(undefined);
    }
  }

  async function add(fields: FormData) {
    const file = fields.get("file") as File;
    await createClient(Team, machine).addTask({ title: String(fields.get("title")), file: file.name ? await upload(file) : undefined });
  }

  return (
    <Form submit={add}>
      <input name="title" aria-label="New task" placeholder="What needs doing?" maxLength={200} readOnly={!!sending} required />
      <button className="primary">Add</button>
      <input name="file" aria-label="Attachment" type="file" hidden={!!sending} />
      {sending && (
        <div className="row">
          <progress className="grow" aria-label="Upload" value={sending.fraction} />
          <button type="button" onClick={() => sending.canceler.abort()}>Cancel</button>
        </div>
      )}
    </Form>
  );
}

function sizeOf(bytes: number): string {
  return bytes < 1e6 ? `${Math.ceil(bytes / 1e3)} kB` : `${(bytes / 1e6).toFixed(1)} MB`;
}
