// Objects by their names, for as long as someone else holds them.

/** A map that keeps no value alive. */
export class Kept<Value extends object> {
  readonly #values = new Map<string, WeakRef<Value>>();
  /** The size at which the names of collected values are removed. */
  #sweepAt = 64;

  get(name: string, make: () => Value): Value {
    const kept = this.#values.get(name)?.deref();
    if (kept) return kept;
    if (this.#values.size >= this.#sweepAt) {
      for (const [name, value] of this.#values) if (!value.deref()) this.#values.delete(name);
      this.#sweepAt = 2 * this.#values.size + 64;
    }
    const made = make();
    this.#values.set(name, new WeakRef(made));
    return made;
  }

  values(): Value[] {
    return [...this.#values.values()].map((value) => value.deref()).filter((value): value is Value => !!value);
  }
}
