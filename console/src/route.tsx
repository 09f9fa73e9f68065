// The page and the machine that the URL names: /ui/PAGE?machine=NAME.

import type { ComponentChildren } from "preact";

import { Store } from "./store";

const current = () => ({
  page: location.pathname.split("/")[2] || "cluster",
  machine: new URLSearchParams(location.search).get("machine") || "main",
});

export const route = new Store(current());
addEventListener("popstate", () => route.set(current()));

export const pathOf = (page: string, machine = route.value.machine) =>
  `/ui/${page}${machine === "main" ? "" : `?machine=${encodeURIComponent(machine)}`}`;

export function go(page: string, machine?: string) {
  history.pushState(null, "", pathOf(page, machine));
  route.set(current());
  scrollTo(0, 0);
}

export function Link(props: {
  page: string;
  machine?: string;
  class?: string;
  current?: boolean;
  children: ComponentChildren;
}) {
  function onClick(event: MouseEvent) {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    go(props.page, props.machine);
  }
  return (
    <a
      href={pathOf(props.page, props.machine)}
      class={props.class}
      aria-current={props.current ? "page" : undefined}
      onClick={onClick}
    >
      {props.children}
    </a>
  );
}
