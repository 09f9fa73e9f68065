// A form for any protobuf message. Its value is the message's JSON, in which a field that is left empty is absent.

import { ScalarType } from "@bufbuild/protobuf";
import type { DescField, DescMessage, JsonObject, JsonValue } from "@bufbuild/protobuf";
import { base64Decode, base64Encode } from "@bufbuild/protobuf/wire";
import { useState } from "preact/hooks";

import { textOrHex } from "../format";
import { Field } from "../parts";

interface Editor<T = JsonValue> {
  value?: T;
  onChange: (value?: T) => void;
}

/** Well-known types have JSON forms of their own. */
const isPlain = (message?: DescMessage) => message && !message.typeName.startsWith("google.protobuf.");

function typeOf(field: DescField) {
  const name = field.message?.name ?? field.enum?.name ?? ScalarType[field.scalar!].toLowerCase();
  return `${field.fieldKind === "map" ? "map of " : ""}${name}${field.oneof ? `, one of ${field.oneof.name}` : ""}`;
}

/** An input whose text differs from its value. It keeps the text, and reports one that `parse` refuses. */
function Parsed({
  initial,
  parse,
  placeholder,
  onChange,
}: Editor & { initial: string; parse: (text: string) => JsonValue; placeholder: string }) {
  const [text, setText] = useState(initial);
  function onInput(input: HTMLInputElement) {
    setText(input.value);
    try {
      onChange(input.value ? parse(input.value) : undefined);
      input.setCustomValidity("");
    } catch (error) {
      input.setCustomValidity(String(error));
    }
  }
  return (
    <input class="code" placeholder={placeholder} value={text} onInput={(event) => onInput(event.currentTarget)} />
  );
}

function parseBytes(text: string) {
  const digits = text.match(/^0x((?:[0-9a-f]{2})*)$/i)?.[1];
  return base64Encode(
    digits === undefined
      ? new TextEncoder().encode(text)
      : Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16)),
  );
}

function Input({ field, value, onChange }: Editor & { field: DescField }) {
  if (field.fieldKind === "map" || field.message) {
    return <Parsed initial={JSON.stringify(value) ?? ""} parse={JSON.parse} placeholder="JSON" onChange={onChange} />;
  }
  if (field.scalar === ScalarType.BYTES) {
    return (
      <Parsed
        initial={textOrHex(base64Decode(String(value ?? "")))}
        parse={parseBytes}
        placeholder="text, or 0x and hexadecimal digits"
        onChange={onChange}
      />
    );
  }
  const options: JsonValue[] | undefined =
    field.enum?.values.map(({ name }) => name) ?? (field.scalar === ScalarType.BOOL ? [true, false] : undefined);
  if (!options)
    return (
      <input
        autocomplete="off"
        value={String(value ?? "")}
        onInput={(event) => onChange(event.currentTarget.value || undefined)}
      />
    );
  return (
    <select value={String(value ?? "")} onChange={(event) => onChange(options[event.currentTarget.selectedIndex - 1])}>
      <option value="">not set</option>
      {options.map((option) => (
        <option>{String(option)}</option>
      ))}
    </select>
  );
}

/** One value: of a field, or of an element of a list. A message is shown only when it is set, since it may contain itself. */
function Single({ field, label, value, onChange }: Editor & { field: DescField; label: string }) {
  if (field.fieldKind === "map" || !isPlain(field.message)) {
    return (
      <Field label={label} hint={typeOf(field)}>
        <Input field={field} value={value} onChange={onChange} />
      </Field>
    );
  }
  return (
    <fieldset class="stack">
      <legend>
        {label} <small>{typeOf(field)}</small>
      </legend>
      {value && <MessageForm type={field.message!} value={value as JsonObject} onChange={onChange} />}
      {field.fieldKind !== "list" && (
        <button type="button" onClick={() => onChange(value ? undefined : {})}>
          {value ? "Unset" : "Set"} {label}
        </button>
      )}
    </fieldset>
  );
}

function List({ field, value = [], onChange }: Editor<JsonValue[]> & { field: DescField }) {
  const blank = field.message
    ? {}
    : field.enum
      ? field.enum.values[0].name
      : field.scalar === ScalarType.BOOL
        ? false
        : "";
  return (
    <fieldset class="stack">
      <legend>
        {field.name} <small>list of {typeOf(field)}</small>
      </legend>
      {value.map((item, place) => (
        <Single
          field={field}
          label={`${field.name} ${place + 1}`}
          value={item}
          onChange={(item) => onChange(value.with(place, item ?? blank))}
        />
      ))}
      <div class="row">
        <button type="button" onClick={() => onChange([...value, blank])}>
          Add to {field.name}
        </button>
        <button type="button" disabled={!value.length} onClick={() => onChange(value.slice(0, -1))}>
          Remove the last
        </button>
      </div>
    </fieldset>
  );
}

export function MessageForm({ type, value = {}, onChange }: Editor<JsonObject> & { type: DescMessage }) {
  if (!type.fields.length) return <p class="muted">{type.name} has no fields.</p>;
  const editors = type.fields.map((field) => {
    const { [field.jsonName]: own, ...others } = value;
    const set = (own?: JsonValue) => onChange(own === undefined ? others : { ...others, [field.jsonName]: own });
    return field.fieldKind === "list" ? (
      <List field={field} value={own as JsonValue[]} onChange={set} />
    ) : (
      <Single field={field} label={field.name} value={own} onChange={set} />
    );
  });
  return <>{editors}</>;
}
