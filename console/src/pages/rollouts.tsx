// The cluster's rollouts with their progress and their controls, and the templates of prefixes.

import { useState } from "preact/hooks";

import {
  ChangeRollout_Change as Change,
  RolloutOutcome_Kind as Kind,
  Rollout_Stage as Stage,
  Rollout_State as State,
  Rollouts,
  type Rollout,
  type RolloutOutcome,
} from "../../generated/telegraft/v1/rollouts_pb";
import { Templates, type Template } from "../../generated/telegraft/v1/templates_pb";
import { announce, confirm } from "../dialogs";
import { count, counted, named, sentence, short, time } from "../format";
import { Badge, Card, Facts, Failure, Field, Heading, LossesField, Table, allowedLosses, type Tone } from "../parts";
import { Link } from "../route";
import { ask, change } from "../session";
import { useLoad } from "../store";
import { LIMITS } from "./machine";

/** Number of an outcome's machines that are named until the user asks for all. */
const NAMES_SHOWN = 12;

const STATES: Partial<Record<State, [string, Tone]>> = {
  [State.RUNNING]: ["running", "accent"],
  [State.PAUSED]: ["paused", "warn"],
  [State.STOPPED]: ["stopped", "bad"],
  [State.DONE]: ["done", "good"],
  [State.ROLLED_BACK]: ["rolled back", "plain"],
  [State.CANCELED]: ["canceled", "plain"],
};
const STAGES: Partial<Record<Stage, string>> = {
  [Stage.COMPILING]: "Compiling the module",
  [Stage.TRYING]: "Dry runs on the first machines",
  [Stage.FIRST]: "Activating on the first machines",
  [Stage.REST]: "Activating on the rest",
};
/** In the order in which they are shown: those that need attention first. */
const KINDS: [Kind, string, Tone][] = [
  [Kind.REFUSED, "refused", "bad"],
  [Kind.UNAVAILABLE, "did not answer", "warn"],
  [Kind.PENDING, "pending", "plain"],
  [Kind.CHANGED, "changed", "good"],
  [Kind.UNCHANGED, "needed no change", "plain"],
];

const isOpen = ({ state }: Rollout) => [State.RUNNING, State.PAUSED, State.STOPPED].includes(state);
const failedOf = ({ refused, unavailable }: Rollout) => refused + unavailable;

function stateOf(rollout: Rollout) {
  const [text, tone] = STATES[rollout.state] ?? ["unknown", "plain"];
  return <Badge tone={tone}>{rollout.rollsBack && isOpen(rollout) ? `rollback ${text}` : text}</Badge>;
}

function progressOf({ number, changed, unchanged, total }: Rollout) {
  return (
    <>
      <progress aria-label={`Progress of rollout ${number}`} value={changed + unchanged} max={total || 1} />{" "}
      {count(changed + unchanged)} of {count(total)}
    </>
  );
}

function Controls({ rollout, done }: { rollout: Rollout; done: () => void }) {
  const { number, machines, state, maxFailures } = rollout;
  async function send(
    asked: { change: Change; maxFailures?: number; discardSinceActivation?: boolean; allowedLosses?: string[] },
    told: string,
  ) {
    await change(Rollouts.method.change, { number, ...asked });
    announce(`Rollout ${number} ${told}.`);
    done();
  }
  const pause = () =>
    confirm({
      title: `Pause rollout ${number}?`,
      verb: "Pause",
      body: <p>Changes that have begun are completed. The other machines of {machines} stay as they are for now.</p>,
      action: () => send({ change: Change.PAUSE }, "is paused"),
    });
  const resume = () =>
    confirm({
      title: `Resume rollout ${number}?`,
      verb: "Resume",
      body: (
        <>
          <p>It continues with the machines that are left, and tries those again that have failed.</p>
          <Field label="Machines that may refuse" hint="without stopping it">
            <input name="allowed" type="number" required min={0} max={1_000_000} defaultValue={maxFailures} />
          </Field>
          <LossesField />
        </>
      ),
      action: ({ allowed, losses }) =>
        send(
          { change: Change.RESUME, maxFailures: Number(allowed), allowedLosses: allowedLosses(losses) },
          "continues",
        ),
    });
  const rollBack = () =>
    confirm({
      title: `Roll back rollout ${number}?`,
      verb: "Roll back",
      danger: true,
      body: (
        <>
          <p>
            Each machine of {machines} that it has changed to {named(rollout)} returns to its previous module.
            Migrations are undone by their downgrades. A machine refuses if a migration has none, or if it has a loss
            that you do not accept.
          </p>
          <LossesField />
          <label class="check">
            <input type="checkbox" name="discard" /> Discard all of their writes since the activation
          </label>
        </>
      ),
      action: ({ discard, losses }) =>
        send(
          { change: Change.ROLL_BACK, discardSinceActivation: !!discard, allowedLosses: allowedLosses(losses) },
          "is being rolled back",
        ),
    });
  const end = () =>
    confirm({
      title: `End rollout ${number}?`,
      verb: "End it",
      danger: true,
      body: <p>Each machine of {machines} keeps the module that it has now, and another rollout can begin.</p>,
      action: () => send({ change: Change.CANCEL }, "is canceled"),
    });
  return (
    <>
      {state === State.RUNNING && <button onClick={pause}>Pause</button>}
      {isOpen(rollout) && state !== State.RUNNING && (
        <button class="primary" onClick={resume}>
          Resume
        </button>
      )}
      {(!rollout.rollsBack || [State.STOPPED, State.CANCELED].includes(state)) && (
        <button onClick={rollBack}>Roll back</button>
      )}
      {isOpen(rollout) && <button onClick={end}>Cancel</button>}
    </>
  );
}

function Names({ outcome: { machines, reason } }: { outcome: RolloutOutcome }) {
  const [showsAll, setShowsAll] = useState(false);
  const shown = showsAll ? machines : machines.slice(0, NAMES_SHOWN);
  return (
    <>
      <div class="row">
        {shown.map((name) => (
          <Link page="modules" machine={name}>
            {name}
          </Link>
        ))}
        {shown.length < machines.length && (
          <button onClick={() => setShowsAll(true)}>Show all {count(machines.length)}</button>
        )}
      </div>
      {reason && <p class="muted">{reason}</p>}
    </>
  );
}

function Details({ number, changed }: { number: bigint; changed: () => void }) {
  const loaded = useLoad(() => ask(Rollouts.method.get, { number, withOutcomes: true }), [number], 1000);
  const rollout = loaded.value;
  if (!rollout) return <Failure error={loaded.error} />;
  const outcomes = KINDS.flatMap(([kind, text, tone]) =>
    rollout.outcomes.filter((outcome) => outcome.kind === kind).map((outcome) => ({ outcome, text, tone })),
  );
  function done() {
    loaded.reload();
    changed();
  }
  return (
    <Card title={`Rollout ${number}`} tools={<Controls rollout={rollout} done={done} />}>
      <Failure error={loaded.error} />
      <Facts
        items={[
          ["Machines", <code>{rollout.machines}</code>],
          [rollout.rollsBack ? "From the module" : "Module", `${named(rollout)} (${short(rollout.digest)})`],
          ["Schema", rollout.schema],
          ["State", stateOf(rollout)],
          ["Stage", isOpen(rollout) ? (rollout.rollsBack ? "Rolling back" : STAGES[rollout.stage]) : undefined],
          ["Progress", progressOf(rollout)],
          ["Tried first on", rollout.first.join(", ") || undefined],
        ]}
      />
      {rollout.why && (
        <p class={`notice ${rollout.state === State.STOPPED ? "bad" : "warn"}`}>{sentence(rollout.why)}</p>
      )}
      <Table
        label="Outcomes"
        rows={outcomes}
        id={({ outcome }) => `${outcome.kind} ${outcome.reason}`}
        empty="It has no machines."
        columns={[
          [
            "Outcome",
            ({ outcome, text, tone }) => (
              <Badge tone={tone}>{rollout.rollsBack && outcome.kind === Kind.CHANGED ? "rolled back" : text}</Badge>
            ),
          ],
          ["Count", ({ outcome }) => count(outcome.machines.length), "number"],
          ["Machines", ({ outcome }) => <Names outcome={outcome} />, "wide"],
        ]}
      />
    </Card>
  );
}

function limitsOf({ limits }: Template) {
  const set = LIMITS.flatMap(([key, label, show]) => (limits?.[key] ? [`${label}: ${show(limits[key])}`] : []));
  return set.length ? set.map((text) => <div>{text}</div>) : <span class="muted">the defaults</span>;
}

function TemplateList() {
  const { value, error } = useLoad(() => ask(Templates.method.list, {}), [], 5000);
  return (
    <>
      <Failure error={error} />
      <Card title="Templates" flush>
        <Table
          label="List of templates"
          rows={value?.templates ?? (error ? [] : undefined)}
          id={({ machines }) => machines}
          empty={
            <>
              No templates. <code>telegraft template set</code> says what the machines of a prefix get, also future
              ones.
            </>
          }
          columns={[
            ["Prefix", ({ machines }) => <code>{machines}</code>],
            [
              "Module of new machines",
              ({ module }) => (module ? `${named(module)} (${short(module.digest)})` : <span class="muted">none</span>),
            ],
            ["Machines", ({ machineCount }) => count(machineCount), "number"],
            ["Created by a first write", ({ quota }) => (quota ? `up to ${counted(quota, "machine")}` : "no")],
            ["Limits", limitsOf, "wide"],
          ]}
        />
      </Card>
    </>
  );
}

export function RolloutsPage() {
  const { value, error, reload } = useLoad(() => ask(Rollouts.method.list, {}), [], 1000);
  const [chosen, choose] = useState<bigint | undefined>(undefined);
  const all = value?.rollouts ?? [];
  const shown = all.find(({ number }) => number === chosen) ?? all.at(0);
  return (
    <>
      <Heading title="Rollouts" about="A rollout gives a module to all machines of a prefix, a few of them first." />
      <Failure error={error} />
      {shown && <Details key={String(shown.number)} number={shown.number} changed={reload} />}
      <Card title="The newest first" flush>
        <Table
          label="List of rollouts"
          rows={value?.rollouts ?? (error ? [] : undefined)}
          id={({ number }) => number}
          empty={
            <>
              No rollouts. Start one with <code>telegraft module activate FILE --machine 'PREFIX*'</code>.
            </>
          }
          columns={[
            ["Rollout", ({ number }) => String(number)],
            ["Machines", ({ machines }) => <code>{machines}</code>],
            ["Module", named],
            ["State", stateOf],
            ["Progress", progressOf],
            ["Failed", (rollout) => count(failedOf(rollout)), "number"],
            ["Started", ({ startedUs, startedBy }) => `${time(startedUs)}${startedBy && ` by ${startedBy}`}`],
            [
              "Actions",
              ({ number }) => (
                <button
                  aria-label={`Show rollout ${number}`}
                  disabled={number === shown?.number}
                  onClick={() => choose(number)}
                >
                  Show
                </button>
              ),
              "actions",
            ],
          ]}
        />
      </Card>
      <TemplateList />
    </>
  );
}
