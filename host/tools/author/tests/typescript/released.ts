// Code that had the right types with the library of 0.5.0. Each build of the project checks them.

import { Failure, type Code } from "./.telegraft/index.js";

export function httpStatusOf(error: unknown, statuses: Record<Code, number>): number {
  return error instanceof Failure ? statuses[error.code] : 500;
}

export function codeOf(failure: InstanceType<typeof Failure>): Code {
  return failure.code;
}
