// State outside components, and the hooks by which components load data and run actions.

import { useEffect, useRef, useState } from "preact/hooks";

export class Store<T> {
  readonly changes = new EventTarget();

  constructor(public value: T) {}

  set(value: T) {
    this.value = value;
    this.changes.dispatchEvent(new Event("change"));
  }

  /** The value, for a component that is rendered again when it changes. */
  use() {
    const [, show] = useState(this.value);
    useEffect(() => {
      const changed = () => show(this.value);
      changed();
      this.changes.addEventListener("change", changed);
      return () => this.changes.removeEventListener("change", changed);
    }, []);
    return this.value;
  }
}

export const sleep = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));

/** Runs a task while the component is shown and `keys` stay the same. Returns its failure. */
export function useTask(task: (signal: AbortSignal) => Promise<unknown>, keys: unknown[]) {
  const [error, setError] = useState<unknown>(undefined);
  useEffect(() => {
    const ended = new AbortController();
    setError(undefined);
    task(ended.signal).catch((error) => ended.signal.aborted || setError(error));
    return () => ended.abort();
  }, keys);
  return error;
}

export interface Loaded<T> {
  /** The newest value. It stays after a failure, so that the page does not jump. */
  value?: T;
  error?: unknown;
  reload(): void;
}

/** Loads a value, and again after each pause while the tab is visible. Without a pause, only once. */
export function useLoad<T>(load: (before?: T) => Promise<T>, keys: unknown[], pauseMs?: number): Loaded<T> {
  const [round, setRound] = useState(0);
  const [state, setState] = useState<{ key?: string; value?: T; error?: unknown }>({});
  const key = keys.join("\n");
  const current = state.key === key ? state : {};
  useTask(
    async (signal) => {
      let value = current.value;
      for (let isFirst = true; !signal.aborted; isFirst = false) {
        if (isFirst || !document.hidden) {
          let error;
          try {
            value = await load(value);
          } catch (caught) {
            error = caught;
          }
          if (!signal.aborted) setState({ key, value, error });
        }
        if (!pauseMs) return;
        await sleep(pauseMs);
      }
    },
    [key, round],
  );
  return { value: current.value, error: current.error, reload: () => setRound((round) => round + 1) };
}

/** Runs one action of the user at a time, and keeps its failure. */
export function useAction() {
  const [state, setState] = useState<{ busy?: boolean; error?: unknown }>({});
  const running = useRef(false);
  async function run(action: () => Promise<unknown>) {
    if (running.current) return;
    running.current = true;
    setState({ busy: true });
    try {
      await action();
      setState({});
    } catch (error) {
      setState({ error });
    }
    running.current = false;
  }
  return { ...state, run };
}
