// The frame of the page: sign-in, the user's teams, and invitations. The address names the open team.

import { createClient } from "@connectrpc/connect";
import { useSyncExternalStore } from "react";

import { Form, Problem, useAction } from "./action.js";
import { client, login, roster } from "./cluster.js";
import type { SignedInUser } from "./generated/client/index.js";
import { useLive, useLogin } from "./generated/client/react.js";
import { Roster } from "./generated/roster_pb.js";
import { People } from "./people.js";
import { Tasks } from "./tasks.js";

const calls = createClient(Roster, roster);

export function App() {
  const { user, providers, testUsers, signIn } = useLogin(login);
  const { attempt, error } = useAction();
  // With the key, the next user gets none of this one's drafts.
  if (user) return <Home key={user.id} user={user} />;
  return (
    <main className="card welcome">
      <h1 className="brand">{document.title}</h1>
      <p className="muted">Your team's tasks and files, in one list.</p>
      {providers.map((provider) => (
        <button key={provider} className="primary" onClick={() => attempt(signIn({ provider }))}>
          Sign in with <span className="name">{provider}</span>
        </button>
      ))}
      {testUsers && <button onClick={() => attempt(signIn())}>Sign in as a test user</button>}
      <Problem error={error} />
    </main>
  );
}

function onHashChange(listener: () => void): () => void {
  addEventListener("hashchange", listener);
  return () => removeEventListener("hashchange", listener);
}

function Home({ user }: { user: SignedInUser }) {
  const { value: home, error: readError } = useLive(roster, Roster.method.getHome, {});
  const { attempt, error } = useAction();
  const chosen = useSyncExternalStore(onHashChange, () => location.hash.slice(1));
  const team = home?.teams.find(({ id }) => id === chosen) ?? home?.teams[0];
  const create = async (fields: FormData) => (location.hash = (await calls.createTeam({ name: String(fields.get("name")) })).id);
  const join = (id: string) => calls.answerInvitation({ team: id, accept: true }).then(() => (location.hash = id));
  return (
    <div className="home">
      <nav>
        <strong className="brand">{document.title}</strong>
        <h2>Teams</h2>
        {home?.teams.map(({ id, name }) => (
          <a key={id} href={`#${id}`} aria-current={id === team?.id && "page"}>{name}</a>
        ))}
        <Form submit={create}>
          <input name="name" aria-label="New team" placeholder="New team" maxLength={60} required />
          <button>Create</button>
        </Form>
        <footer className="row">
          <span className="grow">{user.claims.name}<small>{user.claims.email ?? "No verified address"}</small></span>
          <button onClick={() => attempt(login.signOut())}>Sign out</button>
        </footer>
      </nav>
      <main>
        <Problem error={error ?? readError} />
        {home?.invitations.map(({ id, name }) => (
          <section key={id} className="card row">
            <span className="grow">You are invited to <strong>{name}</strong>.</span>
            <button onClick={() => attempt(calls.answerInvitation({ team: id, accept: false }))}>Decline</button>
            <button className="primary" onClick={() => attempt(join(id))}>Join</button>
          </section>
        ))}
        {!team && home?.invitations.length === 0 && <p className="empty">Create a team, or ask someone to invite you.</p>}
        {team && (
          <div key={team.id} className="team">
            <h1>{team.name}</h1>
            {team.state === "ready" && <Tasks team={team.id} machine={client.machine(`team/${team.id}`)} />}
            {team.state === "failed" && <p role="alert">The last change of this team or of your membership has failed.</p>}
            {team.state === "busy" ? <p className="empty">One moment…</p> : <People team={team.id} owner={team.owner} me={user.id} />}
          </div>
        )}
      </main>
    </div>
  );
}
