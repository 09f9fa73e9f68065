// A machine's modules: trials, upload, activation, rollback and history.

import { useRef, useState } from "preact/hooks";

import {
  Machines,
  Modules,
  type DryRunReport,
  type ModuleInfo,
  type UploadedModule,
} from "../../generated/telegraft/v1/telegraft_pb";
import { stream, upload } from "../connect";
import { useActive, type Active } from "../descriptors";
import { announce, confirm } from "../dialogs";
import { bytes, count, counted, named, sentence, short, time } from "../format";
import { Badge, Card, Empty, Failure, Field, Heading, LossesField, Table, allowedLosses, submitted } from "../parts";
import { ask, change, target } from "../session";
import { useAction, useLoad, useTask } from "../store";
import { DryRun, Inspection, Rehearsal, type Rehearsed } from "./trials";

const PART_BYTES = 256 << 10;
/** Compiling a large module takes long. */
const TIMEOUT_MS = 300_000;
/** Far more than any host accepts; a larger file would only fill the browser's memory. */
const FILE_BYTES_MAX = 256 << 20;

/** A file as the messages of a stream. Only the first one has the other fields. */
async function parts<T>(file: File, head: T) {
  if (file.size > FILE_BYTES_MAX) throw new Error(`The file has ${bytes(file.size)}, which is too large for a module.`);
  const data = new Uint8Array(await file.arrayBuffer());
  const rest = Array.from({ length: Math.ceil(data.length / PART_BYTES) }, (_, part) => ({
    data: data.subarray(part * PART_BYTES, (part + 1) * PART_BYTES),
  }));
  return [{ ...head, ...rest[0] }, ...rest.slice(1)];
}

function activate(machine: string, module: ModuleInfo | UploadedModule, done: () => void) {
  confirm({
    title: `Activate ${named(module)}?`,
    verb: "Activate",
    body: (
      <>
        <p>Every replica of {machine} switches to it at the same log index.</p>
        <label class="check">
          <input type="checkbox" name="reuse" /> Reuse instances: only for modules that keep no state in memory
        </label>
        <LossesField />
      </>
    ),
    async action({ reuse, losses }) {
      const { index } = await change(
        Modules.method.activate,
        { machine, digest: module.digest, reuse: !!reuse, allowedLosses: allowedLosses(losses) },
        TIMEOUT_MS,
      );
      announce(`${named(module)} is active since index ${count(index)}.`);
      done();
    },
  });
}

function rollBack(machine: string, module: ModuleInfo, before: ModuleInfo, done: () => void) {
  confirm({
    title: `Roll back ${named(module)}?`,
    verb: "Roll back",
    danger: true,
    body: (
      <>
        <p>
          {named(before)}, which was active before it, becomes active again. Migrations are undone by their downgrades.
          The rollback is refused if a migration has none, or if it has a loss that you do not accept.
        </p>
        <LossesField />
        <label class="check">
          <input type="checkbox" name="discard" /> If necessary, discard all writes since the activation
        </label>
      </>
    ),
    async action({ discard, losses }) {
      const back = await change(
        Modules.method.rollback,
        { machine, fromDigest: module.digest, discardSinceActivation: !!discard, allowedLosses: allowedLosses(losses) },
        TIMEOUT_MS,
      );
      announce(
        `${named(back.module!)} is active again.${back.commandsLost ? ` Discarded: ${counted(back.commandsLost, "write")}.` : ""}`,
      );
      done();
    },
  });
}

/** A file that the user has chosen. Its dry run begins at once, since that changes nothing. */
function Candidate({
  machine,
  file,
  active,
  done,
}: {
  machine: string;
  file: File;
  active?: Active;
  done: () => void;
}) {
  const [report, setReport] = useState<DryRunReport | undefined>(undefined);
  const [asked, setAsked] = useState<{ last: bigint } | undefined>(undefined);
  const [rehearsed, setRehearsed] = useState<Rehearsed | undefined>(undefined);
  const [sent, setSent] = useState(0);
  const [uploaded, setUploaded] = useState<UploadedModule | undefined>(undefined);
  const uploading = useAction();

  const dryRunError = useTask(async (signal) => {
    for await (const reply of stream(target(TIMEOUT_MS, signal), Modules.method.dryRun, await parts(file, { machine })))
      setReport(reply);
  }, []);
  const rehearsalError = useTask(
    async (signal) => {
      if (!asked) return;
      let state: Rehearsed = { differences: [] };
      let service: Uint8Array | undefined;
      setRehearsed(state);
      for await (const { event } of stream(
        target(TIMEOUT_MS, signal),
        Modules.method.rehearse,
        await parts(file, { machine, ...asked }),
      )) {
        if (event.case === "module") service = event.value.service;
        else if (event.case === "difference")
          state = { ...state, differences: [...state.differences, { ...event.value, service }] };
        else if (event.case) state = { ...state, [event.case]: event.value };
        setRehearsed(state);
      }
    },
    [asked],
  );
  const send = () =>
    uploading.run(async () => {
      setUploaded(await upload(target(TIMEOUT_MS), Modules.method.upload, await parts(file, { machine }), setSent));
      done();
    });

  return (
    <>
      <Card
        title={file.name}
        tools={
          <>
            <span class="muted">
              {uploaded ? "Uploaded" : uploading.busy && sent === 1 ? "Checking and replicating…" : bytes(file.size)}
            </span>
            <progress aria-label="Upload" value={uploading.error ? 0 : sent} />
            <button class={uploaded ? "" : "primary"} disabled={!!uploaded} aria-busy={uploading.busy} onClick={send}>
              Upload
            </button>
            <button
              class={uploaded ? "primary" : ""}
              disabled={!uploaded}
              onClick={() => activate(machine, uploaded!, done)}
            >
              Activate
            </button>
          </>
        }
      >
        <Failure error={uploading.error} />
        {report ? (
          <Inspection report={report} active={active} />
        ) : (
          <Empty>{dryRunError ? "The file could not be inspected." : "Compiling…"}</Empty>
        )}
      </Card>
      <div class="columns">
        <Card title="Dry run">
          <Failure error={dryRunError} />
          {report ? <DryRun report={report} /> : !dryRunError && <Empty>Activating it on a copy of the data…</Empty>}
        </Card>
        <Card
          title="Rehearsal"
          tools={
            <form class="row" onSubmit={submitted(({ last }) => setAsked({ last: BigInt(Number(last)) }))}>
              <Field label="Newest writes">
                <input name="last" class="small" type="number" required min="1" defaultValue="1000" />
              </Field>
              <button disabled={!report}>Rehearse</button>
            </form>
          }
        >
          <Failure error={rehearsalError} />
          {!rehearsalError && <Rehearsal rehearsed={rehearsed} />}
        </Card>
      </div>
    </>
  );
}

export function ModulesPage({ machine }: { machine: string }) {
  const active = useActive(machine);
  const modules = useLoad(() => ask(Modules.method.list, { machine }), [machine], 3000);
  const history = useLoad(() => ask(Machines.method.history, { machine, limit: 100 }), [machine], 3000);
  const [file, setFile] = useState<File | undefined>(undefined);
  const picker = useRef<HTMLInputElement>(null);
  const reload = () => [active, modules, history].forEach((loaded) => loaded.reload());
  function choose(input: HTMLInputElement) {
    setFile(input.files?.[0]);
    // So that the same file can be chosen again after a build.
    input.value = "";
  }
  const before = modules.value?.modules.find(({ digest }) => digest === modules.value?.rollbackDigest);
  const actions = (module: ModuleInfo) =>
    module.active ? (
      before && <button onClick={() => rollBack(machine, module, before, reload)}>Roll back</button>
    ) : (
      <button onClick={() => activate(machine, module, reload)}>Activate</button>
    );
  return (
    <>
      <Heading title="Modules" about={`Try a module on a copy of ${machine}, then upload and activate it.`}>
        <input ref={picker} type="file" accept=".wasm" hidden onChange={(event) => choose(event.currentTarget)} />
        <button class={file ? "" : "primary"} onClick={() => picker.current!.click()}>
          Choose a .wasm file
        </button>
      </Heading>
      <Failure error={modules.error ?? active.error} />
      {file && <Candidate key={file} machine={machine} file={file} active={active.value} done={reload} />}
      <Card title="Uploaded modules" flush>
        <Table
          label="List of modules"
          rows={modules.value?.modules.toReversed() ?? (modules.error ? [] : undefined)}
          id={(module) => module.digest}
          empty="No module has been uploaded."
          columns={[
            [
              "Module",
              (module) => (
                <>
                  <strong>{named(module)}</strong> {module.active && <Badge tone="good">active</Badge>}{" "}
                  {module.active && module.reuse && <Badge>reuse</Badge>}
                </>
              ),
            ],
            ["Digest", (module) => <code title={module.digest}>{short(module.digest)}</code>],
            ["Schema version", (module) => module.schema, "number"],
            ["Size", (module) => bytes(module.size), "number"],
            ["Uploaded at index", (module) => count(module.uploadedIndex), "number"],
            [
              "Activated at index",
              (module) => (module.activatedIndex ? count(module.activatedIndex) : "never"),
              "number",
            ],
            ["Actions", actions, "actions"],
          ]}
        />
      </Card>
      {modules.value && (
        <Card title="History" flush>
          <Table
            label="Entries of the history"
            rows={history.value?.entries}
            empty="Nothing has happened yet."
            columns={[
              ["Index", (entry) => count(entry.index), "number"],
              ["Time", (entry) => time(entry.timeUs)],
              [
                "What",
                ({ what }) => (
                  <Badge tone={/refused|differ/.test(what) ? "bad" : what === "activated" ? "accent" : "plain"}>
                    {what.replaceAll("-", " ")}
                  </Badge>
                ),
              ],
              ["Module", (entry) => entry.name && named(entry)],
              ["Detail", (entry) => sentence(entry.detail), "wide"],
            ]}
          />
        </Card>
      )}
    </>
  );
}
