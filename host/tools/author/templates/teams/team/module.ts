// One team's tasks and their attachments. Each team has a machine of its own, so no query can mix the data of two teams.

import { Failure, Module, command, continuity, files, query, v, type Context, type Store } from "./.telegraft/index.js";

const PAGE_TASKS = 50;

function schema1(store: Store) {
  store.execute("CREATE TABLE members (user TEXT PRIMARY KEY, name TEXT NOT NULL, generation INTEGER NOT NULL) STRICT, WITHOUT ROWID");
  store.execute(`CREATE TABLE tasks (
    id INTEGER PRIMARY KEY AUTOINCREMENT, title TEXT NOT NULL, author TEXT NOT NULL, done INTEGER NOT NULL, file TEXT
  ) STRICT`);
}

const admit = command({ user: v.string(), name: v.string() }, (store, _context, { user, name }) => {
  store.execute("INSERT OR REPLACE INTO members VALUES (?, ?, ?)", user, name, continuity.generation(store));
});

const expel = command({ user: v.string() }, (store, _context, { user }) => {
  store.execute("DELETE FROM members WHERE user = ?", user);
});

/** A host asks this before it takes a member's file. The limits on sizes are in telegraft.toml. */
const mayUpload = query({ name: v.string(), type: v.string(), size: v.bigint() }, (_store, _context, { size }) => {
  if (size === 0n) throw new Failure("INVALID_ARGUMENT", "this file is empty");
});

/** `file` is the id of an upload. */
const addTask = command({ title: v.string(), file: v.optional(v.string()) }, (store, context, { title, file }) => {
  if (!title.trim() || title.length > 200) throw new Failure("INVALID_ARGUMENT", "a title has 1 to 200 characters");
  if (file && files.attach(store, file).uploader !== context.caller().principal) {
    throw new Failure("PERMISSION_DENIED", "this is not your upload");
  }
  store.execute("INSERT INTO tasks (title, author, done, file) VALUES (?, ?, 0, ?)", title, requireMember(store, context).name, file || null);
});

const setDone = command({ id: v.bigint(), done: v.boolean() }, (store, _context, { id, done }) => {
  if (!store.execute("UPDATE tasks SET done = ? WHERE id = ?", done, id)) throw new Failure("NOT_FOUND", "this task was deleted");
});

const deleteTask = command({ id: v.bigint() }, (store, _context, { id }) => {
  const task = store.first("DELETE FROM tasks WHERE id = ? RETURNING file", id);
  if (task?.file) files.delete(store, task.file);
});

/** One page of tasks, newest first. Its `next` is the `start` of the following one. */
const listTasks = query({ start: v.optional(v.bigint()) }, (store, _context, { start }) => {
  const rows = store.query("SELECT * FROM tasks WHERE id <= ? ORDER BY id DESC LIMIT ?", start ?? Number.MAX_SAFE_INTEGER, PAGE_TASKS + 1);
  return {
    tasks: rows.slice(0, PAGE_TASKS).map((row) => ({ ...row, done: row.done === 1n, file: attachment(store, row.file) })),
    next: rows.at(PAGE_TASKS)?.id,
  };
});

/** Links expire, so they are never stored. A live read gets new ones in time. */
function attachment(store: Store, id: string | null) {
  const file = id ? files.describe(store, id) : undefined;
  if (!file) return undefined;
  const image = /^image\/(png|jpeg|gif|webp)$/.test(file.contentType) ? files.link(store, file.id) : undefined;
  return { name: file.name, size: file.size, image, download: files.link(store, file.id, { download: true }) };
}

function requireMember(store: Store, context: Context): { name: string } {
  context.requireRole("user");
  const member = store.first("SELECT name, generation FROM members WHERE user = ?", context.caller().principal);
  // A restore brings back the members of its backup, so a row from before it counts only once the roster has admitted its user again.
  if (member?.generation !== continuity.generation(store)) throw new Failure("PERMISSION_DENIED", "you are not in this team");
  return member;
}

export default new Module({
  migrations: [schema1],
  before(store, context, { isInternal }) {
    if (isInternal) context.requireRole("keeper");
    else requireMember(store, context);
  },
  internal: { admit, expel },
  commands: { addTask, setDone, deleteTask },
  queries: { listTasks, mayUpload },
});
