// The moments after which a page's connections may be dead without a sign: a sleep, or a change of the network.

/** Calls `listener` when the page wakes or comes online. Returns the function that ends this. */
export function onWake(listener: () => void): () => void {
  const page = globalThis as Partial<typeof globalThis>;
  const events: [Partial<EventTarget> | undefined, string][] = [
    [page, "online"],
    [page, "focus"],
    [page, "pageshow"],
    [page.document, "resume"],
    [page.document, "visibilitychange"],
  ];
  const wake = ({ type }: Event): void => {
    if (type !== "visibilitychange" || !page.document?.hidden) listener();
  };
  for (const [target, name] of events) target?.addEventListener?.(name, wake);
  return () => events.forEach(([target, name]) => target?.removeEventListener?.(name, wake));
}
