// The parts that pages are made of.

import { Fragment, type ComponentChildren as Children } from "preact";
import { useId, useLayoutEffect, useRef } from "preact/hooks";

import { CallError } from "./connect";
import { brief, sentence } from "./format";
import { useAction } from "./store";

export type Tone = "good" | "warn" | "bad" | "accent" | "plain";

export const Badge = ({ tone = "plain", children }: { tone?: Tone; children: Children }) => (
  <span class={`badge ${tone}`}>{children}</span>
);

export const Empty = ({ children }: { children: Children }) => <p class="empty">{children}</p>;

export function Heading({ title, about, children }: { title: string; about: Children; children?: Children }) {
  return (
    <div class="heading">
      <div>
        <h1>{title}</h1>
        <p>{about}</p>
      </div>
      <div class="row">{children}</div>
    </div>
  );
}

export function Card({
  title,
  tools,
  flush,
  children,
}: {
  title: string;
  tools?: Children;
  flush?: boolean;
  children: Children;
}) {
  return (
    <section class="card" aria-label={title}>
      <header>
        <h2>{title}</h2>
        <div class="row">{tools}</div>
      </header>
      <div class={flush ? "flush" : "body"}>{children}</div>
    </section>
  );
}

export function Failure({ error }: { error: unknown }) {
  if (!error) return null;
  return (
    <p class="notice bad" role="alert">
      {error instanceof CallError && <strong>{sentence(error.code.replaceAll("_", " "))}: </strong>}
      {error instanceof Error ? error.message : String(error)}
    </p>
  );
}

export function Tiles({ items }: { items: [label: string, value: Children][] }) {
  return (
    <dl class="tiles">
      {items.map(([label, value]) => (
        <div>
          <dt>{label}</dt>
          <dd>{value ?? "–"}</dd>
        </div>
      ))}
    </dl>
  );
}

export function Facts({ items }: { items: [label: string, value: Children][] }) {
  return (
    <dl class="facts">
      {items.map(([label, value]) => (
        <div>
          <dt>{label}</dt>
          <dd>{value ?? "–"}</dd>
        </div>
      ))}
    </dl>
  );
}

export type Column<T> = [title: string, cell: (row: T) => Children, style?: "number" | "wide" | "actions"];

/** A table, which scrolls by itself on a narrow screen. `rows` is undefined while they load. `below` may add to a row, in the full width. */
export function Table<T>(props: {
  label: string;
  rows?: T[];
  columns: Column<T>[];
  empty?: Children;
  id?: (row: T) => unknown;
  below?: (row: T) => Children;
}) {
  const { label, rows, columns, empty, id, below } = props;
  return (
    <div class="table" role="group" aria-label={label} tabIndex={0}>
      <table>
        <thead>
          <tr>
            {columns.map(([title, , style]) => (
              <th scope="col" class={style}>
                {style === "actions" ? <span class="hidden">{title}</span> : title}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {rows?.map((row, place) => {
            const more = below?.(row);
            return (
              <Fragment key={String(id ? id(row) : place)}>
                <tr>
                  {columns.map(([, cell, style]) => (
                    <td class={style}>{cell(row)}</td>
                  ))}
                </tr>
                {more && (
                  <tr class="below">
                    <td />
                    <td colSpan={columns.length - 1}>{more}</td>
                  </tr>
                )}
              </Fragment>
            );
          })}
        </tbody>
      </table>
      {!rows?.length && <Empty>{rows ? empty : "Loading…"}</Empty>}
    </div>
  );
}

/** A payload on one line, which opens to show all of it. */
export function Payload({ line, whole }: { line: string; whole: () => string }) {
  const fill = (details: HTMLDetailsElement) => (details.lastElementChild!.textContent = details.open ? whole() : "");
  if (!line) return null;
  return (
    <details class="payload" onToggle={(event) => fill(event.currentTarget)}>
      <summary>{brief(line.slice(0, 500))}</summary>
      <pre />
    </details>
  );
}

export function Field({ label, hint, children }: { label: string; hint?: string; children: Children }) {
  return (
    <label class="field">
      <span>
        {label} {hint && <small>{hint}</small>}
      </span>
      {children}
    </label>
  );
}

/** The field in which a change of a module names the losses that it accepts. See `allowedLosses`. */
export function LossesField() {
  return (
    <Field
      label="Accepted losses"
      hint="TABLE, TABLE.COLUMN, pending-work, edited-migrations, breaking-changes, not-tried"
    >
      <input name="losses" placeholder="none; separate several with commas" />
    </Field>
  );
}

/** The names in a `LossesField`. */
export function allowedLosses(text = ""): string[] {
  return text
    .split(",")
    .map((name) => name.trim())
    .filter(Boolean);
}

export function Choice<T>(props: { label: string; value: T; options: [T, string][]; onChange: (value: T) => void }) {
  return (
    <div class="choice" role="group" aria-label={props.label}>
      {props.options.map(([value, text]) => (
        <button type="button" aria-pressed={value === props.value} onClick={() => props.onChange(value)}>
          {text}
        </button>
      ))}
    </div>
  );
}

export type Values = Record<string, string>;

/** A handler for a form's submission, which gets the values of its fields by name. */
export const submitted = (handle: (values: Values, form: HTMLFormElement) => unknown) => (event: SubmitEvent) => {
  event.preventDefault();
  const form = event.currentTarget as HTMLFormElement;
  handle(Object.fromEntries(new FormData(form)) as Values, form);
};

export interface Question {
  title: string;
  /** The text of the button that confirms. */
  verb: string;
  danger?: boolean;
  body: Children;
  action: (values: Values) => Promise<unknown>;
}

/** Asks before an action. It stays open while the action runs, and shows its failure. */
export function Dialog({ question, onClose }: { question: Question; onClose: () => void }) {
  const [dialog, title, { busy, error, run }] = [useRef<HTMLDialogElement>(null), useId(), useAction()];
  useLayoutEffect(() => dialog.current!.showModal(), []);
  const close = () => dialog.current?.close();
  return (
    <dialog ref={dialog} aria-labelledby={title} onClose={onClose}>
      <form class="stack" onSubmit={submitted((values) => run(() => question.action(values).then(close)))}>
        <h2 id={title}>{question.title}</h2>
        {question.body}
        <Failure error={error} />
        <div class="row end">
          <button type="button" onClick={close}>
            Cancel
          </button>
          <button class={question.danger ? "danger" : "primary"} aria-busy={busy}>
            {question.verb}
          </button>
        </div>
      </form>
    </dialog>
  );
}
