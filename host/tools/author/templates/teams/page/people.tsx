// A team's members and invitations, which its owner manages.

import { createClient } from "@connectrpc/connect";

import { Form, Problem, useAction } from "./action.js";
import { roster } from "./cluster.js";
import { useLive } from "./generated/client/react.js";
import { Roster } from "./generated/roster_pb.js";

const calls = createClient(Roster, roster);

export function People({ team, owner, me }: { team: string; owner: string; me: string }) {
  const { value: people, error: readError } = useLive(roster, Roster.method.listPeople, { team });
  const { attempt, error } = useAction();
  const remover = (name: string, call: () => Promise<unknown>) =>
    me === owner && <button className="quiet" aria-label={`Remove ${name}`} onClick={() => attempt(call())}>×</button>;
  const deleteTeam = () => confirm("Delete this team, with all of its tasks and files?") && attempt(calls.deleteTeam({ team }));
  return (
    <aside className="card">
      <h2>People</h2>
      {people?.members.map(({ user, name, state }) => (
        <div key={user} className="row">
          <span className="avatar" aria-hidden>{[...name][0]}</span>
          <span className="grow">{name}{state === "failed" && <small>The last change has failed</small>}</span>
          {user === owner ? <small>Owner</small> : remover(name, () => calls.removeMember({ team, user }))}
        </div>
      ))}
      {people?.invited.map((email) => (
        <div key={email} className="row">
          <span className="avatar" aria-hidden>@</span>
          <span className="grow">{email}<small>Invited</small></span>
          {remover(email, () => calls.withdrawInvitation({ team, email }))}
        </div>
      ))}
      {me === owner && (
        <>
          <Form submit={(fields) => calls.invite({ team, email: String(fields.get("email")) })}>
            <input name="email" type="email" aria-label="Email address" placeholder="Email address" required />
            <button>Invite</button>
          </Form>
          <button className="quiet" onClick={deleteTeam}>Delete team</button>
        </>
      )}
      <Problem error={error ?? readError} />
    </aside>
  );
}
