// The cluster's projects: their revisions, what has drifted, their routes, and the errors of all their machines.

import { useState } from "preact/hooks";

import {
  Projects,
  Revision_Kind as Kind,
  RevisionProgress_State as State,
  type DeployPlan,
  type Project,
  type Revision,
} from "../../generated/telegraft/v1/projects_pb";
import { count, short, time } from "../format";
import { Badge, Card, Choice, Empty, Facts, Failure, Heading, Table, type Tone } from "../parts";
import { Link } from "../route";
import { ask, askPatiently } from "../session";
import { useAction, useLoad } from "../store";
import { RecentErrors } from "./errors";

const STATES: Partial<Record<State, [string, Tone]>> = {
  [State.RUNNING]: ["running", "accent"],
  [State.DONE]: ["done", "good"],
  [State.FAILED]: ["failed", "bad"],
};

function stateOf({ progress }: Revision) {
  if (progress?.state === State.FAILED && progress.canceled) return <Badge tone="warn">canceled</Badge>;
  if (progress?.owed.length) return <Badge tone="warn">done in part</Badge>;
  const [text, tone] = STATES[progress?.state ?? State.UNSPECIFIED] ?? ["unknown", "plain"];
  return <Badge tone={tone}>{text}</Badge>;
}

function kindOf({ kind, origin }: Revision) {
  const texts: Partial<Record<Kind, string>> = {
    [Kind.ROLLBACK]: `rollback to ${origin}`,
    [Kind.RETURN]: `return to ${origin}`,
    [Kind.RECORDED]: "deployment by an older version",
    [Kind.RESTORED]: "restore from a backup",
  };
  return texts[kind] ?? "deployment";
}

const environmentOf = ({ environment }: Revision) => (environment ?? "unknown") || "none";
const linesOf = (texts: string[]) => texts.map((text) => <div>{text}</div>);

const machinesOf = (machines: string) =>
  /[*{]/.test(machines) ? (
    <code>{machines}</code>
  ) : (
    <Link page="machine" machine={machines}>
      {machines}
    </Link>
  );

function Details({ revision }: { revision: Revision }) {
  const { number, progress, manifest, differences, spared } = revision;
  const open = progress?.state === State.DONE ? undefined : progress;
  return (
    <Card title={`Revision ${number}`} tools={stateOf(revision)}>
      {open && (
        <Facts
          items={[
            [
              "Steps",
              <>
                <progress aria-label={`Progress of revision ${number}`} value={open.stepsDone} max={open.steps || 1} />{" "}
                {count(open.stepsDone)} of {count(open.steps)}
              </>,
            ],
            ["Step", open.step || undefined],
            ["Rollout", open.rollout ? <Link page="rollouts">Rollout {String(open.rollout)}</Link> : undefined],
          ]}
        />
      )}
      {open?.why && (
        <p class={`notice ${open.state === State.FAILED && !open.canceled ? "bad" : "warn"}`}>{open.why}</p>
      )}
      {!!progress?.owed.length && (
        <Table
          label="Deferred machines"
          rows={progress.owed}
          empty="None."
          columns={[
            ["Not reached", ({ machine }) => machinesOf(machine)],
            ["Why", ({ why }) => why || "It was deferred.", "wide"],
          ]}
        />
      )}
      <Table
        label="Modules of the revision"
        rows={manifest?.machines ?? []}
        empty="It has no machines."
        columns={[
          ["Machines", ({ machines }) => machinesOf(machines)],
          [
            "Module",
            ({ module }) =>
              module ? `${module.name} ${module.version} (${short(module.digest)})` : "that of its prefix",
            "wide",
          ],
        ]}
      />
      <Table
        label="Differences"
        rows={differences}
        empty="None are known."
        columns={[["Differences from the revision before", (text) => text, "wide"]]}
      />
      {spared.length > 0 && <p class="muted">Left as operators have set them: {spared.join(", ")}</p>}
    </Card>
  );
}

/** Compares only on request, because that wakes the project's machines. */
function Drift({ project }: { project: string }) {
  const [found, setFound] = useState<{ plan: DeployPlan; atUs: number } | undefined>(undefined);
  const { busy, error, run } = useAction();
  async function compare() {
    setFound(undefined);
    setFound({ plan: await askPatiently(Projects.method.drift, { project }), atUs: Date.now() * 1000 });
  }
  const tools = (
    <button aria-busy={busy} onClick={() => run(compare)}>
      Check for drift
    </button>
  );
  return (
    <Card title="Drift" tools={tools}>
      <Failure error={error} />
      <p class="muted">
        {found
          ? `Checked at ${time(found.atUs)}.`
          : "A check compares the newest revision with the cluster, and wakes the project's machines."}
      </p>
      {found?.plan.obstacles.map((text) => (
        <p class="notice bad">{text}</p>
      ))}
      {found && (
        <Table
          label="What has drifted"
          rows={found.plan.steps}
          empty={found.plan.obstacles.length ? "Nothing else has drifted." : "Nothing has drifted."}
          columns={[
            ["Of", ({ target }) => <code>{target}</code>],
            ["What would restore the revision", ({ text, details }) => linesOf([text, ...details]), "wide"],
          ]}
        />
      )}
      {!!found?.plan.steps.length && (
        <p>
          To make these changes, run <code>telegraft deploy --revision {String(found.plan.revision?.number)}</code> in
          the project's folder.
        </p>
      )}
      {found?.plan.notes.map((text) => (
        <p class="muted">{text}</p>
      ))}
    </Card>
  );
}

function Revisions({ project }: { project: string }) {
  const { value, error } = useLoad(() => ask(Projects.method.revisions, { project }), [project], 2000);
  const [chosen, choose] = useState<bigint | undefined>(undefined);
  const newest = value?.revisions.at(0);
  const shown = value?.revisions.find(({ number }) => number === chosen) ?? newest;
  return (
    <>
      <Failure error={error} />
      <Card title={`Revisions of ${project}`} flush>
        <Table
          label="List of revisions"
          rows={value?.revisions ?? (error ? [] : undefined)}
          id={({ number }) => number}
          empty="No revisions."
          columns={[
            ["Revision", ({ number }) => String(number)],
            ["Kind", kindOf],
            [
              "State",
              (revision) => (
                <>
                  {stateOf(revision)} {revision.number === value?.served && <Badge tone="accent">served</Badge>}{" "}
                  {revision.number === value?.rollbackTo && <Badge>target of a rollback</Badge>}
                </>
              ),
            ],
            ["Environment", environmentOf],
            ["Submitted", ({ submittedUs, author }) => `${time(submittedUs)}${author && ` by ${author}`}`],
            [
              "Actions",
              ({ number }) => (
                <button
                  aria-label={`Show revision ${number}`}
                  disabled={number === shown?.number}
                  onClick={() => choose(number === newest?.number ? undefined : number)}
                >
                  Show
                </button>
              ),
              "actions",
            ],
          ]}
        />
      </Card>
      {shown && <Details revision={shown} />}
      {/* The remaining steps of a running revision are no drift. */}
      {newest && newest.progress?.state !== State.RUNNING && <Drift key={String(newest.number)} project={project} />}
    </>
  );
}

const Routes = ({ project: { current } }: { project: Project }) => (
  <Card
    title="Routes"
    tools={current?.domains.map((domain) => (
      <code>{domain}</code>
    ))}
    flush
  >
    <Table
      label="List of routes"
      rows={current?.routes ?? []}
      empty="No routes."
      columns={[
        ["Request", ({ httpMethod, path }) => <code>{`${httpMethod} ${path}`}</code>],
        ["Machine", ({ machine }) => machinesOf(machine)],
        ["Method", ({ method }) => method, "wide"],
        ["Access", (route) => (route.public ? <Badge tone="warn">public</Badge> : "by role")],
        ["Signature", ({ signature }) => signature?.scheme ?? "none"],
        ["Creates machines", ({ creates }) => (creates ? "yes" : "no")],
      ]}
    />
  </Card>
);

export function ProjectsPage() {
  const { value, error } = useLoad(() => ask(Projects.method.list, {}), [], 2000);
  const [chosen, choose] = useState("");
  const all = value?.projects ?? [];
  const shown = all.find(({ name }) => name === chosen) ?? all.at(0);
  return (
    <>
      <Heading title="Projects" about="Each deployment of a project is a revision, which the cluster carries out.">
        {shown && all.length > 1 && (
          <Choice label="Project" value={shown.name} options={all.map(({ name }) => [name, name])} onChange={choose} />
        )}
      </Heading>
      <Failure error={error} />
      {value && !shown && (
        <Empty>
          No projects. Run <code>telegraft deploy</code> in the folder of one.
        </Empty>
      )}
      {shown && (
        <>
          <Revisions key={shown.name} project={shown.name} />
          <Routes project={shown} />
          {shown.machines.length > 0 && <RecentErrors machines={shown.machines} />}
        </>
      )}
    </>
  );
}
