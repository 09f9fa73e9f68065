// A list that grows by pages, each of which is a live read.

import { type LiveRead, type LiveState, LOADING } from "./read.js";

/** The state of a list. `value` has the reply for each page. */
export type PagesState<Reply> = LiveState<Reply[]> & { hasMore?: boolean };

/**
 * A store for one listener and one user. Each page begins where the current result of the one before ends, and all live reads advance
 * together, so a list that is `ready` has no gap and no row twice. It is `loading` while any page is.
 */
export class Paged<Reply> {
  readonly #first: LiveRead<Reply>;
  readonly #after: (reply: Reply) => LiveRead<Reply> | undefined;
  /** What ends the read of each page, by its key. */
  readonly #stops = new Map<string, () => void>();
  #listener?: () => void;
  #count = 1;
  /** The number of pages in the last complete list, if it had more. */
  #extendable = 0;
  #pages: LiveState<Reply>[] = [];
  #state: PagesState<Reply> = LOADING;
  #isUpdating = false;

  constructor(first: LiveRead<Reply>, after: (reply: Reply) => LiveRead<Reply> | undefined) {
    [this.#first, this.#after] = [first, after];
  }

  readonly get = (): PagesState<Reply> => this.#state;

  readonly subscribe = (listener: () => void): (() => void) => {
    this.#listener = listener;
    this.#update();
    return () => {
      this.#listener = undefined;
      this.#follow([]);
    };
  };

  /** Further calls have no effect until the page has arrived. */
  readonly loadMore = (): void => {
    this.#count = Math.max(this.#count, this.#extendable + 1);
    this.#update();
  };

  readonly #update = (): void => {
    if (this.#isUpdating || !this.#listener) return;
    const reads: LiveRead<Reply>[] = [];
    let next: LiveRead<Reply> | undefined = this.#first;
    while (next && reads.length < this.#count) {
      reads.push(next);
      const value: Reply | undefined = next.get().value;
      next = value === undefined ? undefined : this.#after(value);
    }
    this.#follow(reads);
    const pages = reads.map((read) => read.get());
    if (pages.length !== this.#pages.length || pages.some((page, at) => page !== this.#pages[at]))
      [this.#pages, this.#state] = [pages, joined(pages, next !== undefined)];
    if (this.#state.status === "ready") this.#extendable = next ? pages.length : 0;
    this.#listener();
  };

  #follow(reads: LiveRead<Reply>[]): void {
    this.#isUpdating = true;
    for (const read of reads) if (!this.#stops.has(read.key)) this.#stops.set(read.key, read.subscribe(this.#update));
    this.#isUpdating = false;
    const keys = new Set(reads.map(({ key }) => key));
    for (const [key, stop] of this.#stops) if (!keys.has(key) && this.#stops.delete(key)) stop();
  }
}

function joined<Reply>(pages: LiveState<Reply>[], hasMore: boolean): PagesState<Reply> {
  const value = pages.flatMap((page) => (page.value === undefined ? [] : [page.value]));
  let index = 0n;
  for (const page of pages) {
    if (page.status === "failed") return { ...page, value: value.length > 0 ? value : undefined };
    if (page.status !== "ready") return page;
    if (page.index > index) index = page.index;
  }
  return { status: "ready", value, index, hasMore };
}
