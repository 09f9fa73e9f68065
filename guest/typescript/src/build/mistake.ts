// The error of the build for a mistake in the sources.

/** A mistake in the sources. It is shown without the build's own stack. */
export class Mistake extends Error {}

/** The build prints "error: " before a mistake, so each further one begins in the same way. */
const SEPARATOR = "\nerror: ";

/** One mistake that has all of these messages. */
export function together(messages: string[]): Mistake {
  return new Mistake(messages.join(SEPARATOR));
}

/** Mistakes that are reported together, so that an author need not build once for each. */
export class Mistakes {
  #messages = new Set<string>();

  /** Returns undefined if `run` throws a `Mistake`, and keeps that. */
  attempt<T>(run: () => T): T | undefined {
    try {
      return run();
    } catch (error) {
      if (!(error instanceof Mistake)) {
        throw error;
      }
      error.message.split(SEPARATOR).forEach((message) => this.#messages.add(message));
      return undefined;
    }
  }

  get messages(): string[] {
    return [...this.#messages];
  }

  /** Throws one `Mistake` with all that were kept, if there are any. */
  throwIfAny(): void {
    if (this.#messages.size > 0) {
      throw together(this.messages);
    }
  }
}
