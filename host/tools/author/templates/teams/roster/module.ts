// The roster: who is in which team, and who is invited. It creates and drops the teams' machines, and tells them their members.
//
// A call to a team runs after the write that made it has been answered. Until its result arrives, the member is 'busy'.

import { Failure, Module, command, query, v } from "./.telegraft/index.js";
import type { CallResult, Context, DropResult, Store } from "./.telegraft/index.js";

const OWNED_TEAMS_MAX = 5;
const PEOPLE_MAX = 100;

type Member = { team: string; user: string };

function schema1(store: Store) {
  store.execute("CREATE TABLE teams (id TEXT PRIMARY KEY, name TEXT NOT NULL, owner TEXT NOT NULL) STRICT, WITHOUT ROWID");
  store.execute(`CREATE TABLE members (
    team TEXT, user TEXT, name TEXT NOT NULL, email TEXT NOT NULL, state TEXT NOT NULL, PRIMARY KEY (team, user)
  ) STRICT, WITHOUT ROWID`);
  store.execute("CREATE TABLE invitations (team TEXT, email TEXT, PRIMARY KEY (team, email)) STRICT, WITHOUT ROWID");
  store.execute("CREATE INDEX teams_by_owner ON teams (owner)");
  store.execute("CREATE INDEX members_by_user ON members (user)");
  store.execute("CREATE INDEX invitations_by_email ON invitations (email)");
}

/** The caller's teams, and the invitations to the caller's address. */
const getHome = query({}, (store, context) => ({
  teams: store.query(
    "SELECT id, teams.name, owner, state FROM members JOIN teams ON id = team WHERE user = ? ORDER BY teams.name, id",
    context.caller().principal,
  ),
  invitations: store.query("SELECT id, name FROM invitations JOIN teams ON id = team WHERE email = ? ORDER BY name, id", emailOf(context)),
}));

const listPeople = query({ team: v.string() }, (store, context, { team }) => {
  if (!store.first("SELECT 1 FROM members WHERE team = ? AND user = ?", team, context.caller().principal)) {
    throw new Failure("PERMISSION_DENIED", "you are not in this team");
  }
  return {
    members: store.query("SELECT user, name, state FROM members WHERE team = ? ORDER BY name, user", team),
    invited: store.query("SELECT email FROM invitations WHERE team = ? ORDER BY email", team).map(({ email }) => email),
  };
});

const createTeam = command({ name: v.string() }, (store, context, { name }) => {
  const owner = context.caller().principal;
  if (!name.trim() || name.length > 60) throw new Failure("INVALID_ARGUMENT", "a team's name has 1 to 60 characters");
  if (store.query("SELECT id FROM teams WHERE owner = ?", owner).length >= OWNED_TEAMS_MAX) {
    throw new Failure("FAILED_PRECONDITION", `you already own ${OWNED_TEAMS_MAX} teams`);
  }
  const id: string = crypto.randomUUID();
  store.execute("INSERT INTO teams VALUES (?, ?, ?)", id, name, owner);
  admit(store, context, id);
  return { id };
});

/** Whoever signs in with this address may join. */
const invite = command({ team: v.string(), email: v.string() }, (store, context, { team, email }) => {
  requireOwner(store, context, team);
  if (email.length > 254 || !/^[^@\s]+@[^@\s]+$/.test(email)) throw new Failure("INVALID_ARGUMENT", "this is not an email address");
  const { members, invited } = listPeople(store, context, { team });
  if (members.length + invited.length >= PEOPLE_MAX) throw new Failure("FAILED_PRECONDITION", `a team has at most ${PEOPLE_MAX} people`);
  store.execute("INSERT OR IGNORE INTO invitations VALUES (?, ?)", team, lowered(email));
});

const withdrawInvitation = command({ team: v.string(), email: v.string() }, (store, context, { team, email }) => {
  requireOwner(store, context, team);
  store.execute("DELETE FROM invitations WHERE team = ? AND email = ?", team, lowered(email));
});

const answerInvitation = command({ team: v.string(), accept: v.boolean() }, (store, context, { team, accept }) => {
  if (!store.execute("DELETE FROM invitations WHERE team = ? AND email = ?", team, emailOf(context))) {
    throw new Failure("NOT_FOUND", "you have no invitation to this team");
  }
  if (accept) admit(store, context, team);
});

function admit(store: Store, context: Context, team: string): void {
  const { principal: user, claims } = context.caller();
  const name = claims.get("name") ?? claims.get("email") ?? "Someone";
  // Hosts keep no list of users, so an operator finds a member by the address in this row.
  if (!store.execute("INSERT OR IGNORE INTO members VALUES (?, ?, ?, ?, 'busy')", team, user, name, emailOf(context))) return;
  module.call(store, `team/${team}`, "Team/Admit", { user, name }, "admitted", { team, user });
}

function admitted(store: Store, _context: Context, member: Member, { error }: CallResult<"Team/Admit">) {
  setState(store, member, error ? "failed" : "ready");
}

/** Tells a team's machine again that the caller is a member. A machine that was restored from a backup admits nobody until then. */
const rejoin = command({ team: v.string() }, (store, context, { team }) => {
  const user = context.caller().principal;
  const member = store.first("SELECT name, state FROM members WHERE team = ? AND user = ?", team, user);
  if (!member) throw new Failure("PERMISSION_DENIED", "you are not in this team");
  // The call would undo a removal that is under way, or create a team's machine that is being dropped.
  const isOwnerBusy = store.first("SELECT 1 FROM teams JOIN members ON team = id AND user = owner WHERE id = ? AND state = 'busy'", team);
  if (member.state === "busy" || isOwnerBusy) throw new Failure("FAILED_PRECONDITION", "the team or your membership is just changing");
  module.call(store, `team/${team}`, "Team/Admit", { user, name: member.name });
});

const removeMember = command({ team: v.string(), user: v.string() }, (store, context, { team, user }) => {
  if (user === requireOwner(store, context, team)) throw new Failure("FAILED_PRECONDITION", "the owner stays in the team");
  if (!store.execute("UPDATE members SET state = 'busy' WHERE team = ? AND user = ? AND state != 'busy'", team, user)) {
    throw new Failure("FAILED_PRECONDITION", "this user is no member, or is just joining or leaving");
  }
  module.call(store, `team/${team}`, "Team/Expel", { user }, "expelled", { team, user });
});

/** A member stays listed until the team's machine refuses them. */
function expelled(store: Store, _context: Context, member: Member, { error }: CallResult<"Team/Expel">) {
  if (error) setState(store, member, "failed");
  else store.execute("DELETE FROM members WHERE team = ? AND user = ?", member.team, member.user);
}

/** Drops the team's machine, with all of its data and files. */
const deleteTeam = command({ team: v.string() }, (store, context, { team }) => {
  const owner = { team, user: requireOwner(store, context, team) };
  // A later call would create the machine again. Without invitations, and with a busy owner, nobody can cause one.
  store.execute("DELETE FROM invitations WHERE team = ?", team);
  setState(store, owner, "busy");
  module.dropMachine(store, `team/${team}`, "dropped", owner);
});

function dropped(store: Store, _context: Context, owner: Member, { error }: DropResult) {
  if (error && error.code !== "NOT_FOUND") return setState(store, owner, "failed");
  store.execute("DELETE FROM members WHERE team = ?", owner.team);
  store.execute("DELETE FROM teams WHERE id = ?", owner.team);
}

function setState(store: Store, { team, user }: Member, state: "busy" | "ready" | "failed"): void {
  store.execute("UPDATE members SET state = ? WHERE team = ? AND user = ?", state, team, user);
}

function requireOwner(store: Store, context: Context, team: string): string {
  const owner = store.first("SELECT user, state FROM teams JOIN members ON team = id AND user = owner WHERE id = ?", team);
  if (!owner || owner.user !== context.caller().principal) throw new Failure("PERMISSION_DENIED", "only the team's owner may do this");
  if (owner.state === "busy") throw new Failure("FAILED_PRECONDITION", "the team is being created or deleted");
  return owner.user;
}

/** An address as hosts pass it. They lower only A to Z, since `toLowerCase` turns some addresses into those of other people. */
function lowered(email: string): string {
  return email.replace(/[A-Z]/g, (letter) => letter.toLowerCase());
}

/** Hosts pass an address only if the provider has verified it. */
function emailOf(context: Context): string {
  return context.caller().claims.get("email") ?? "";
}

const module = new Module({
  migrations: [schema1],
  before: (_store, context) => context.requireRole("user"),
  commands: { createTeam, invite, withdrawInvitation, answerInvitation, rejoin, removeMember, deleteTeam },
  queries: { getHome, listPeople },
  handlers: { admitted, expelled, dropped },
});
export default module;
