// Runs a module in memory: its real dispatch and its real statements, on SQLite in Node.js
// (sql.js), without a host. It does not have the host's rules and limits: SQL that the host rejects
// may work here.

import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import initSqlJs from "sql.js";

import { Context, Store, StoreError } from "./index.js";

const { Database } = await initSqlJs();

/** SQLite in memory. */
export class MemoryStore extends Store {
  constructor() {
    super();
    this.database = new Database();
  }

  #run(sql, params, read) {
    let statement;
    try {
      statement = this.database.prepare(sql);
      // sql.js binds a bigint as text, so an integer that a double can represent exactly is passed
      // as a number.
      const isExact = (param) => typeof param === "bigint" && BigInt(Number(param)) === param;
      statement.bind(params.map((param) => (isExact(param) ? Number(param) : param)));
      return read(statement);
    } catch (error) {
      const text = error?.message ?? String(error);
      const kind = /constraint failed/.test(text) ? "constraint" : /too big/.test(text) ? "too-large" : "invalid";
      throw new StoreError(kind, text);
    } finally {
      statement?.free();
    }
  }

  execute(sql, ...params) {
    const before = this.#changes();
    this.#run(sql, params, (statement) => {
      while (statement.step());
    });
    return this.#changes() - before;
  }

  #changes() {
    return BigInt(this.database.exec("SELECT total_changes()")[0].values[0][0]);
  }

  rows(sql, ...params) {
    return this.#run(sql, params, (statement) => {
      const rows = [];
      while (statement.step()) {
        rows.push(statement.get(null, { useBigInt: true }));
      }
      return { columns: statement.getColumnNames(), rows };
    });
  }
}

/** Applies entries to a module, one after the other. Time and entropy depend only on the entry's index. */
export class Machine {
  /** A machine at the module's schema. Pass a `store` created by another module to test an upgrade. */
  constructor(module, store) {
    this.module = module;
    this.index = 1n;
    this.timeUs = 1_700_000_000_000_000n;
    this.store = store ?? new MemoryStore();
    if (!store) {
      this.upgrade(undefined);
    }
  }

  /** Activates the module on a store of this schema (undefined: an empty one). */
  upgrade(fromSchema) {
    this.#rollingBack(() => this.module.init(this.store, this.#context(), fromSchema));
  }

  /** Rolls back to a version of the module with this schema. */
  downgrade(toSchema) {
    this.#rollingBack(() => this.module.downgrade(this.store, this.#context(), toSchema));
  }

  /** Sets the `Caller` of the following writes and reads, and returns the machine. At first it is anonymous. */
  callAs(caller) {
    this.caller = caller;
    return this;
  }

  /** Applies one command, named as in the .proto ("CreatePoll"), and returns the reply. Throws `Failure`. */
  apply(method, fields = {}) {
    this.index += 1n;
    this.timeUs += 1_000n;
    return this.#rollingBack(() => this.#call("apply", method, fields));
  }

  /** Answers one query; otherwise as `apply`. */
  read(method, fields = {}) {
    this.store.database.exec("PRAGMA query_only = true");
    try {
      return this.#call("read", method, fields);
    } finally {
      this.store.database.exec("PRAGMA query_only = false");
    }
  }

  #context(caller) {
    const entropy = [BigInt.asUintN(64, this.index * 0x9e3779b97f4a7c15n), this.index];
    return new Context(this.index, this.timeUs, entropy, caller);
  }

  #call(answer, name, fields) {
    const { path, input, output } = this.module.method(name);
    const request = toBinary(input, create(input, fields));
    return fromBinary(output, this.module[answer](this.store, this.#context(this.caller), path, request));
  }

  /** Rolls back what an entry wrote if it fails, like the host. */
  #rollingBack(run) {
    this.store.database.exec("SAVEPOINT entry");
    try {
      return run();
    } catch (error) {
      this.store.database.exec("ROLLBACK TO entry");
      throw error;
    } finally {
      this.store.database.exec("RELEASE entry");
    }
  }
}
