// Calls of the active module's methods, with forms made from its descriptors.

import { fromJson, toBinary, toJson } from "@bufbuild/protobuf";
import type { DescMethod, JsonObject, Message } from "@bufbuild/protobuf";
import { useState } from "preact/hooks";

import { CallError, nameOf } from "../connect";
import { kindOf, useActive, type Service } from "../descriptors";
import { useFeed, type Watched } from "../feed";
import { count, duration, named } from "../format";
import { useLive } from "../live";
import { Badge, Card, Choice, Empty, Failure, Field, Heading, Payload, Table, submitted } from "../parts";
import { Link } from "../route";
import { identity, read, testUser, write } from "../session";
import { useAction } from "../store";
import { MessageForm } from "./form";

const TONES = { write: "accent", read: "plain", stream: "good" } as const;

function Caller({ machine, service, method }: { machine: string; service: Service; method: DescMethod }) {
  const [value, setValue] = useState<JsonObject | undefined>({});
  // The request while it is edited as JSON.
  const [text, setText] = useState<string | undefined>(undefined);
  const [once, setAnswer] = useState<{ json: string; note: string } | undefined>(undefined);
  const [watched, setWatched] = useState<Watched | undefined>(undefined);
  const [isLive, setIsLive] = useState(false);
  const [followed, setFollowed] = useState<Message | undefined>(undefined);
  const live = useLive(machine, method, followed);
  // A live read follows the test user.
  testUser.use();
  const [feed, { busy, error, run }] = [useFeed(watched), useAction()];
  const [kind, options] = [kindOf(method), { registry: service.registry }];
  const request = () => fromJson(method.input, text === undefined ? (value ?? {}) : JSON.parse(text), options);
  const asJson = (reply: Message) =>
    JSON.stringify(toJson(method.output, reply, { ...options, alwaysEmitImplicit: true }), null, 2);
  const answer = live.value ? { json: asJson(live.value), note: `Live, since index ${count(live.index ?? 0n)}` } : once;

  async function send() {
    setAnswer(undefined);
    const [message, begun] = [request(), performance.now()];
    if (kind === "stream") {
      const { after = "" } = message as { after?: string };
      return setWatched({ machine, method: nameOf(method), request: toBinary(method.input, message), after });
    }
    if (isLive) return setFollowed(message);
    const { reply, index } = await (kind === "read" ? read : write)(machine, method, message);
    const note = `${kind === "read" ? "Read" : "Applied"} at index ${count(index)}, in ${duration((performance.now() - begun) * 1000)}`;
    setAnswer({ json: asJson(reply), note });
  }
  const editAs = (isJson: boolean) =>
    run(async () => {
      if (!isJson) setValue(toJson(method.input, request(), options) as JsonObject);
      setText(isJson ? (text ?? JSON.stringify(value, null, 2)) : undefined);
    });

  return (
    <div class="stack">
      <Card
        title={nameOf(method)}
        tools={
          <Choice
            label="Editor"
            value={text !== undefined}
            options={[
              [false, "Form"],
              [true, "JSON"],
            ]}
            onChange={editAs}
          />
        }
      >
        <form class="stack" onSubmit={submitted(() => run(send))}>
          {text === undefined ? (
            <MessageForm type={method.input} value={value} onChange={setValue} />
          ) : (
            <Field label={method.input.name}>
              <textarea
                class="code"
                rows={8}
                spellcheck={false}
                value={text}
                onInput={(event) => setText(event.currentTarget.value)}
              />
            </Field>
          )}
          <div class="row end">
            {kind === "read" && (
              <label class="check">
                <input
                  type="checkbox"
                  checked={isLive}
                  onChange={(event) => {
                    setIsLive(event.currentTarget.checked);
                    setFollowed(undefined);
                  }}
                />{" "}
                Live
              </label>
            )}
            {kind === "stream" && (
              <button type="button" disabled={!watched} onClick={() => setWatched(undefined)}>
                Stop
              </button>
            )}
            <button class="primary" aria-busy={busy}>
              {{ write: "Send the write", read: "Send the read", stream: "Subscribe" }[kind]}
            </button>
          </div>
        </form>
      </Card>
      <Failure error={error ?? feed.error ?? live.error} />
      {error instanceof CallError && error.reason === "REJECTED" && error.metadata.index && (
        <Link page="log" entry={BigInt(error.metadata.index)}>
          Explain entry {error.metadata.index}
        </Link>
      )}
      {answer && (
        <Card
          title="Reply"
          tools={
            <span class="muted" role="status">
              {answer.note}
            </span>
          }
        >
          <pre>{answer.json}</pre>
        </Card>
      )}
      {feed.position && (
        <Card title="Messages" flush tools={<span class="muted">Up to position {feed.position}</span>}>
          <Table
            label="List of messages"
            rows={feed.events}
            id={(event) => event.position}
            empty="None yet."
            columns={[
              ["Position", (event) => event.position, "number"],
              [
                "Message",
                ({ payload }) => (
                  <Payload
                    line={service.show(method.output, payload)}
                    whole={() => service.show(method.output, payload, 2)}
                  />
                ),
                "wide",
              ],
            ]}
          />
        </Card>
      )}
    </div>
  );
}

function TestUser() {
  const [who, name] = [identity.use(), testUser.use()];
  if (who instanceof CallError || !who?.testUsers) return null;
  return (
    <Field label="As test user">
      <input
        placeholder="ada, or ada:ROLE"
        pattern="[!-~]*"
        value={name}
        onChange={({ currentTarget }) => currentTarget.reportValidity() && testUser.set(currentTarget.value)}
      />
    </Field>
  );
}

export function CallPage({ machine }: { machine: string }) {
  const { value: active, error } = useActive(machine);
  const [chosen, setChosen] = useState("");
  const method = active?.service.method(chosen) ?? active?.service.methods.at(0);
  return (
    <>
      <Heading
        title="Call"
        about={
          active?.module
            ? `The methods of ${named(active.module)} on ${machine}. Writes change its data.`
            : `The methods of ${machine}.`
        }
      >
        <TestUser />
      </Heading>
      <Failure error={error} />
      {active && !method && (
        <Empty>
          {active.module ? (
            "The module declares no service."
          ) : (
            <>
              No module is active. <Link page="modules">Upload one.</Link>
            </>
          )}
        </Empty>
      )}
      {active && method && (
        <div class="split">
          <Card title="Methods" flush>
            <div class="menu">
              {active.service.methods.map((one) => (
                <button aria-pressed={one === method} title={nameOf(one)} onClick={() => setChosen(nameOf(one))}>
                  <span>{one.name}</span> <Badge tone={TONES[kindOf(one)]}>{kindOf(one)}</Badge>
                </button>
              ))}
            </div>
          </Card>
          <Caller key={method} machine={machine} service={active.service} method={method} />
        </div>
      )}
    </>
  );
}
