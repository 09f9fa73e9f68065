// Polls: people ask a question, vote, and change their vote until the poll is closed.
//
// Each command and query is a method that clients can call. The build checks its SQL against the tables, and derives the types
// of its rows and of its reply. If a command throws, everything that it wrote is rolled back, on every replica.

import { Failure, Module, byteLength, command, query, v, type Store } from "./.telegraft/index.js";

/** The tables of schema version 1. Later versions of the module add more functions and leave this one unchanged. */
function schema1(store: Store) {
  store.execute(`CREATE TABLE polls (
    id TEXT PRIMARY KEY, question TEXT NOT NULL, closed INTEGER NOT NULL, created_us INTEGER NOT NULL
  ) STRICT, WITHOUT ROWID`);
  store.execute("CREATE INDEX polls_by_time ON polls (created_us)");
  store.execute(`CREATE TABLE options (
    poll TEXT, number INTEGER, text TEXT NOT NULL, PRIMARY KEY (poll, number)
  ) STRICT, WITHOUT ROWID`);
  store.execute(`CREATE TABLE votes (
    poll TEXT, voter TEXT, option INTEGER NOT NULL, PRIMARY KEY (poll, voter)
  ) STRICT, WITHOUT ROWID`);
}

/** Creates a poll, open for votes. */
const createPoll = command({ question: v.string(), options: v.array(v.string()) }, (store, context, { question, options }) => {
  checkSize("question", question, 200);
  if (options.length < 2 || options.length > 10) {
    throw new Failure("INVALID_ARGUMENT", "a poll has 2 to 10 options");
  }
  options.forEach((text, number) => checkSize(`option ${number}`, text, 100));
  if (new Set(options).size < options.length) {
    throw new Failure("INVALID_ARGUMENT", "options must differ");
  }
  const pollId = context.ids().next().value;
  store.execute("INSERT INTO polls VALUES (?, ?, 0, ?)", pollId, question, context.timeUs);
  options.forEach((text, number) => store.execute("INSERT INTO options VALUES (?, ?, ?)", pollId, number, text));
  return { pollId };
});

/** Votes for an option, counted from 0. Each voter has one vote: voting again changes it. */
const vote = command({ pollId: v.string(), voter: v.string(), option: v.uint32() }, (store, _context, { pollId, voter, option }) => {
  checkSize("voter", voter, 64);
  if (found(store.first("SELECT closed FROM polls WHERE id = ?", pollId)).closed) {
    throw new Failure("FAILED_PRECONDITION", "the poll is closed");
  }
  if (!store.first("SELECT 1 FROM options WHERE poll = ? AND number = ?", pollId, option)) {
    throw new Failure("INVALID_ARGUMENT", `the poll has no option ${option}`);
  }
  const before = store.first("SELECT option FROM votes WHERE poll = ? AND voter = ?", pollId, voter);
  store.execute("INSERT OR REPLACE INTO votes VALUES (?, ?, ?)", pollId, voter, option);
  // Every integer in a row is a BigInt.
  return { changed: before !== undefined && before.option !== BigInt(option) };
});

/** Closes a poll to votes. Closing twice is not an error. */
const closePoll = command({ pollId: v.string() }, (store, _context, { pollId }) => {
  found(store.first("UPDATE polls SET closed = 1 WHERE id = ? RETURNING id", pollId));
});

const getPoll = query({ pollId: v.string() }, (store, _context, { pollId }) => {
  const poll = found(store.first("SELECT id AS pollId, question, closed, created_us FROM polls WHERE id = ?", pollId));
  return { ...poll, closed: poll.closed === 1n, options: optionsOf(store, pollId) };
});

/** Lists the newest 100 polls, newest first. */
const listPolls = query({}, (store) => {
  const polls = store.query("SELECT id AS pollId, question, closed, created_us FROM polls ORDER BY created_us DESC, id DESC LIMIT 100");
  return { polls: polls.map((poll) => ({ ...poll, closed: poll.closed === 1n, options: optionsOf(store, poll.pollId) })) };
});

function optionsOf(store: Store, pollId: string) {
  return store.query(
    `SELECT text, (SELECT count(*) FROM votes WHERE poll = o.poll AND option = o.number) AS votes
     FROM options o WHERE poll = ? ORDER BY number`,
    pollId,
  );
}

function found<Row>(poll: Row | undefined): Row {
  if (!poll) {
    throw new Failure("NOT_FOUND", "no such poll");
  }
  return poll;
}

function checkSize(what: string, text: string, bytesMax: number) {
  const bytes = byteLength(text);
  if (bytes < 1 || bytes > bytesMax) {
    throw new Failure("INVALID_ARGUMENT", `${what} must have 1 to ${bytesMax} bytes`);
  }
}

export default new Module({
  migrations: [schema1],
  commands: { createPoll, vote, closePoll },
  queries: { getPoll, listPolls },
});
