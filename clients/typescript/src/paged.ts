// A list that grows by pages, each of which is a live read.

import { type LiveRead, type LiveState, LOADING } from "./read.js";

/** The state of a list. `value` has the reply for each page. */
export type PagesState<Reply> = LiveState<Reply[]> & { hasMore?: boolean; isStale?: boolean };

/** Pages, each of which begins where the one before ends. Only the last one may lack a result. */
interface Chain<Reply> {
  reads: LiveRead<Reply>[];
  pages: LiveState<Reply>[];
  hasMore: boolean;
  /** Whether a page has an earlier result than its read. */
  isStale: boolean;
}

/**
 * A store for one listener and one user. Each page begins where the current result of the one before ends, and all live reads advance
 * together, so a list that is `ready` has no gap and no row twice. While a page loads, those before it keep their ends: if
 * these move all the time, the list would otherwise never be complete. Such a list is stale, and the next one begins to load.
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
  #chain: Chain<Reply> = { reads: [], pages: [], hasMore: false, isStale: false };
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
    this.#take(this.#walk());
    if (this.#chain.isStale && !isLoading(this.#chain)) this.#take(this.#walk());
    this.#follow(this.#chain.reads);
    this.#listener();
  };

  #walk(): Chain<Reply> {
    const held = isLoading(this.#chain) ? this.#chain : undefined;
    const chain: Chain<Reply> = { reads: [], pages: [], hasMore: false, isStale: false };
    let next: LiveRead<Reply> | undefined = this.#first;
    for (let at = 0; next && at < this.#count; at++) {
      chain.reads.push(next);
      let page: LiveState<Reply> = next.get();
      next = page.value === undefined ? undefined : this.#after(page.value);
      if (next && held?.reads[at + 1] && held.reads[at + 1].key !== next.key)
        [page, next, chain.isStale] = [held.pages[at], held.reads[at + 1], true];
      chain.pages.push(page);
    }
    return { ...chain, hasMore: next !== undefined };
  }

  #take(chain: Chain<Reply>): void {
    const [{ pages }, before] = [chain, this.#chain.pages];
    this.#chain = chain;
    if (pages.length === before.length && pages.every((page, at) => page === before[at])) return;
    const state = joined(chain);
    if (state.status === "ready") this.#extendable = chain.hasMore ? pages.length : 0;
    // A stale list stays until the next one is complete, but not through a change of the user, when the first page loads again.
    if (!(this.#state.isStale && state.status === "loading" && pages.length > 1)) this.#state = state;
  }

  #follow(reads: LiveRead<Reply>[]): void {
    this.#isUpdating = true;
    for (const read of reads) if (!this.#stops.has(read.key)) this.#stops.set(read.key, read.subscribe(this.#update));
    this.#isUpdating = false;
    const keys = new Set(reads.map(({ key }) => key));
    for (const [key, stop] of this.#stops) if (!keys.has(key) && this.#stops.delete(key)) stop();
  }
}

function isLoading({ pages }: Chain<unknown>): boolean {
  return pages.at(-1)?.status === "loading";
}

function joined<Reply>({ pages, hasMore, isStale }: Chain<Reply>): PagesState<Reply> {
  const value = pages.flatMap((page) => (page.value === undefined ? [] : [page.value]));
  let index = 0n;
  for (const page of pages) {
    if (page.status === "failed") return { ...page, value: value.length > 0 ? value : undefined };
    if (page.status !== "ready") return page;
    if (page.index > index) index = page.index;
  }
  return { status: "ready", value, index, hasMore, ...(isStale && { isStale }) };
}
