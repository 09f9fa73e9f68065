// The module's interface to the host: the exports of the WIT world `state-machine`, and the host's
// store as a `Store`. Imported only inside the component, where the bindings
// (`telegraft:machine/…`) exist.

import { cancel, set } from "telegraft:machine/alarms@0.2.0";
import { emit, follow, unfollow } from "telegraft:machine/events@0.2.0";
import { write } from "telegraft:machine/log@0.2.0";
import { execute, query } from "telegraft:machine/store@0.2.0";

import project from "telegraft-module";
import { Caller, Context, Failure, Store, StoreError } from "./index.js";

const INTEGER_MIN = -(1n << 63n);
const INTEGER_MAX = (1n << 63n) - 1n;

function value(param) {
  switch (typeof param) {
    case "string":
      return { tag: "text", val: param };
    case "bigint":
      if (param < INTEGER_MIN || param > INTEGER_MAX) {
        throw new StoreError("invalid", `the parameter ${param} is beyond SQLite's integers, which have 64 bits`);
      }
      return { tag: "integer", val: param };
    case "number":
      return Number.isSafeInteger(param) ? { tag: "integer", val: BigInt(param) } : { tag: "real", val: param };
    case "boolean":
      return { tag: "integer", val: param ? 1n : 0n };
  }
  if (param === null) {
    return { tag: "null" };
  }
  if (param instanceof Uint8Array) {
    return { tag: "blob", val: param };
  }
  throw new StoreError("invalid", `a parameter is ${typeof param}: want null, bigint, number, string, boolean or Uint8Array`);
}

function runInStore(run, sql, params) {
  const values = params.map(value);
  try {
    return run(sql, values);
  } catch (error) {
    const payload = error?.payload;
    throw payload?.tag ? new StoreError(payload.tag, payload.val) : error;
  }
}

/** The payload, which is empty by default. */
function bytes(payload = new Uint8Array()) {
  if (!(payload instanceof Uint8Array)) {
    throw new TypeError(`a payload is ${typeof payload}: want Uint8Array`);
  }
  return payload;
}

class HostStore extends Store {
  execute(sql, ...params) {
    return runInStore(execute, sql, params);
  }

  rows(sql, ...params) {
    const { columns, values } = runInStore(query, sql, params);
    const rows = [];
    for (let at = 0; at < values.length; at += columns.length) {
      rows.push(values.slice(at, at + columns.length).map((found) => (found.tag === "null" ? null : found.val)));
    }
    return { columns, rows };
  }

  emit(topic, payload) {
    emit(topic, bytes(payload));
  }

  follow(topic, other) {
    follow(topic, other);
  }

  unfollow(topic, other) {
    unfollow(topic, other);
  }

  setAlarm(name, atUs, payload) {
    if (BigInt.asUintN(64, atUs) !== atUs) {
      throw new RangeError(`the time ${atUs} is not an unsigned integer of 64 bits`);
    }
    set(name, atUs, bytes(payload));
  }

  cancelAlarm(name) {
    cancel(name);
  }
}

function answerWith(answer, { index, timeUs, entropy, caller }, ...rest) {
  try {
    return answer(new HostStore(), new Context(index, timeUs, entropy, caller && new Caller(caller)), ...rest);
  } catch (failure) {
    if (failure instanceof Failure) {
      // The bindings return a thrown value as the error of the result.
      throw { code: failure.code.toLowerCase().replaceAll("_", "-"), message: failure.message };
    }
    throw failure;
  }
}

project.log = write;
// There is no standard output. Output from the top level of a module, which runs during the build,
// is lost.
for (const [method, level] of [["debug", "debug"], ["log", "info"], ["info", "info"], ["warn", "warn"], ["error", "error"]]) {
  console[method] = (...what) => write(level, what.map(String).join(" "));
}

export const machine = {
  describe() {
    const { name, version, schema, service } = project;
    return { name, version, schema, service };
  },
  init(context, fromSchema) {
    answerWith((...all) => project.init(...all), context, fromSchema);
  },
  apply(context, method, command) {
    return answerWith((...all) => project.apply(...all), context, method, command);
  },
  query(context, method, request) {
    return answerWith((...all) => project.read(...all), context, method, request);
  },
};

/** Exported only by a module of the world `reversible-state-machine`. */
export const downgrade = {
  downgrade(context, toSchema) {
    answerWith((...all) => project.downgrade(...all), context, toSchema);
  },
};
