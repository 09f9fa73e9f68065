// The parts of a response, and the server-sent events in them.

import type { HttpResult } from "./results.js";

/** The header by which a request asks the host for parts. It is not sent. */
export const PARTS_HEADER = "telegraft-parts";

/** A server-sent event. */
export interface ServerEvent {
  /** Its field `event`, or else "message". */
  name: string;
  /** Its fields `data`, joined by line feeds. */
  data: string;
}

/** What the handler of `Module.httpInParts` gets: the next piece of a response, or the end of its call. */
export class HttpPart {
  /** Whether all earlier parts are void, because their attempt has ended. Discard what they have brought. */
  readonly isFirst: boolean;
  /** Whole server-sent events, or whole lines of any other format. Empty unless the response is a success. */
  readonly body: Uint8Array;
  /** Set in the last part: how the call has ended. The body of its response is only what no earlier part has had. */
  readonly result: HttpResult | undefined;

  constructor(isFirst: boolean, body: Uint8Array, result?: HttpResult) {
    this.isFirst = isFirst;
    this.body = body;
    this.result = result;
  }

  /** The body, read as UTF-8. */
  text(): string {
    return new TextDecoder().decode(this.body);
  }

  /** The server-sent events in the body. Comments are left out, and so is an event that the server has not finished. */
  events(): ServerEvent[] {
    const events: ServerEvent[] = [];
    let name = "";
    let dataLines: string[] = [];
    const lines = this.text().replaceAll("\r\n", "\n").replaceAll("\r", "\n").split("\n");
    // What follows the last line end is not a line.
    for (const line of lines.slice(0, -1)) {
      if (line === "") {
        if (dataLines.length > 0) {
          events.push({ name: name || "message", data: dataLines.join("\n") });
        }
        name = "";
        dataLines = [];
        continue;
      }
      const colon = line.includes(":") ? line.indexOf(":") : line.length;
      const field = line.slice(0, colon);
      const value = line.slice(colon + (line[colon + 1] === " " ? 2 : 1));
      if (field === "event") {
        name = value;
      } else if (field === "data") {
        dataLines.push(value);
      }
    }
    return events;
  }
}
