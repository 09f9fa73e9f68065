// The script of a page that uses the TypeScript library. live.test.js calls what it puts into `window`.

import { createClient } from "@connectrpc/connect";
import { createElement, StrictMode, useState } from "react";
import { createRoot } from "react-dom/client";

import { Client } from "../../clients/typescript/src/index.ts";
import { useLive } from "../../clients/typescript/src/react.ts";
import { describe } from "./calls.js";

const textOf = ({ status, value, error }) =>
  status === "ready" ? new TextDecoder().decode(value.value) : `${status} ${error?.reason ?? ""}`.trim();

window.load = async (url) => {
  window.Kv = (await describe(url)).getService("kv.v1.Kv");
};

/** A client of the key-value module. `follow` returns a list that gets each state of a key as text. */
window.connect = (hosts, { machine = "main", ...options } = {}) => {
  const client = new Client(hosts, options).machine(machine);
  const kv = createClient(window.Kv, client);
  const put = async (key, text) => Number((await kv.put({ key, value: new TextEncoder().encode(text) })).version);
  const follow = (key) => {
    const texts = [];
    const stop = client.live(window.Kv.method.get, { key }).subscribe((state) => texts.push(textOf(state)));
    return Object.defineProperty(texts, "stop", { value: stop });
  };
  return { client, kv, put, follow };
};

function Value({ client }) {
  const [key, setKey] = useState("");
  const state = useLive(client, window.Kv.method.get, key ? { key } : undefined);
  const input = createElement("input", { value: key, onChange: (event) => setKey(event.target.value) });
  return createElement("p", null, input, createElement("output", null, textOf(state)));
}

window.mount = (client) => {
  const root = createRoot(document.body.appendChild(document.createElement("div")));
  root.render(createElement(StrictMode, null, createElement(Value, { client })));
  return root;
};
