// The page, the machine and the log entry that the URL names: /ui/PAGE?machine=NAME&entry=INDEX.

import type { ComponentChildren } from "preact";

import { Store } from "./store";

/** The machine of a URL that names none; empty until that is known. */
let usual = "";

const current = () => ({
  page: location.pathname.split("/")[2] || "cluster",
  machine: new URLSearchParams(location.search).get("machine") || usual,
  entry: BigInt(new URLSearchParams(location.search).get("entry")?.match(/^\d{1,19}$/)?.[0] ?? 0),
});

export const route = new Store(current());
addEventListener("popstate", () => route.set(current()));

export function setDefaultMachine(machine: string) {
  usual = machine;
  route.set(current());
}

export function pathOf(page: string, machine = route.value.machine, entry = 0n) {
  const query = [
    machine && (machine !== "main" || usual !== "main") && `machine=${encodeURIComponent(machine)}`,
    entry && `entry=${entry}`,
  ].filter(Boolean);
  return `/ui/${page}${query.length ? `?${query.join("&")}` : ""}`;
}

export function go(page: string, machine?: string, entry?: bigint) {
  history.pushState(null, "", pathOf(page, machine, entry));
  route.set(current());
  scrollTo(0, 0);
}

export function Link(props: {
  page: string;
  machine?: string;
  entry?: bigint;
  class?: string;
  current?: boolean;
  children: ComponentChildren;
}) {
  function onClick(event: MouseEvent) {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    go(props.page, props.machine, props.entry);
  }
  return (
    <a
      href={pathOf(props.page, props.machine, props.entry)}
      class={props.class}
      aria-current={props.current ? "page" : undefined}
      onClick={onClick}
    >
      {props.children}
    </a>
  );
}
