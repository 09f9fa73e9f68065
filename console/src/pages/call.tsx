// Calls of the active module's methods, with forms made from its descriptors.

import { fromJson, toBinary, toJson } from "@bufbuild/protobuf";
import type { DescMethod, JsonObject, Message } from "@bufbuild/protobuf";
import { useState } from "preact/hooks";

import { CallError, nameOf } from "../connect";
import { kindOf, useActive, type Service } from "../descriptors";
import { useFeed, useReplies, type Watched } from "../feed";
import { count, duration, named } from "../format";
import { useLive } from "../live";
import { Badge, Card, Choice, Empty, Failure, Field, Heading, Payload, Table, submitted } from "../parts";
import { Link } from "../route";
import { identity, read, testUser, write } from "../session";
import { useAction } from "../store";
import { MessageForm } from "./form";

const TONES = { write: "accent", read: "plain", subscription: "good", stream: "good" } as const;
const ACTIONS = {
  write: "Send the write",
  read: "Send the read",
  subscription: "Subscribe",
  stream: "Begin the stream",
};

/** A failed call, with the details that the module has added. */
function CallFailure({ error, service }: { error: unknown; service: Service }) {
  const details = error instanceof CallError ? error.details : [];
  return (
    <>
      <Failure error={error} />
      {details.map(({ type, value }) => (
        <Card title={`Detail: ${type}`}>
          <pre>{service.show(service.registry.getMessage(type), value, 2)}</pre>
        </Card>
      ))}
    </>
  );
}

function Caller({ machine, service, method }: { machine: string; service: Service; method: DescMethod }) {
  const [value, setValue] = useState<JsonObject | undefined>({});
  // The request while it is edited as JSON.
  const [text, setText] = useState<string | undefined>(undefined);
  const [once, setAnswer] = useState<{ json: string; note: string } | undefined>(undefined);
  const [watched, setWatched] = useState<Watched | undefined>(undefined);
  const [isLive, setIsLive] = useState(false);
  const [followed, setFollowed] = useState<Message | undefined>(undefined);
  const live = useLive(machine, method, followed);
  const [streamed, setStreamed] = useState<Message | undefined>(undefined);
  const stream = useReplies(machine, method, streamed);
  // A live read follows the test user.
  testUser.use();
  const [feed, { busy, error, run }] = [useFeed(watched), useAction()];
  const kind = kindOf(method);
  const options = { registry: service.registry };
  const request = () => fromJson(method.input, text === undefined ? (value ?? {}) : JSON.parse(text), options);
  const asJson = (reply: Message, indent = 2) =>
    JSON.stringify(toJson(method.output, reply, { ...options, alwaysEmitImplicit: true }), null, indent);
  const answer = live.value ? { json: asJson(live.value), note: `Live, since index ${count(live.index ?? 0n)}` } : once;
  const isStreaming = streamed !== undefined && !stream.value?.hasEnded;

  async function send() {
    setAnswer(undefined);
    const [message, begun] = [request(), performance.now()];
    if (kind === "stream") return setStreamed(message);
    if (kind === "subscription") {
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
              <button type="button" disabled={!isStreaming} onClick={() => setStreamed(undefined)}>
                Stop
              </button>
            )}
            {kind === "subscription" && (
              <button type="button" disabled={!watched} onClick={() => setWatched(undefined)}>
                Stop
              </button>
            )}
            <button class="primary" aria-busy={busy}>
              {ACTIONS[kind]}
            </button>
          </div>
        </form>
      </Card>
      <CallFailure error={error ?? feed.error ?? stream.error ?? live.error} service={service} />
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
      {stream.value && (
        <Card title="Replies" flush tools={<span class="muted">{isStreaming ? "Open" : "Ended"}</span>}>
          <Table
            label="List of replies"
            rows={stream.value.replies}
            id={({ number }) => String(number)}
            empty={isStreaming ? "None yet." : "None."}
            columns={[
              ["Number", ({ number }) => number, "number"],
              ["Reply", ({ reply }) => <Payload line={asJson(reply, 0)} whole={() => asJson(reply)} />, "wide"],
            ]}
          />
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
          {method.methodKind === "client_streaming" || method.methodKind === "bidi_streaming" ? (
            <Empty>{method.name} streams its requests, so only a gRPC client can call it.</Empty>
          ) : (
            <Caller key={method} machine={machine} service={active.service} method={method} />
          )}
        </div>
      )}
    </>
  );
}
