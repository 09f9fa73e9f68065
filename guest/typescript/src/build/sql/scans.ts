// Finds the tables of which a statement reads every row, from its query plan.

import type { MemoryStore } from "../../native/store.js";
import { parseStatement } from "./parser.js";
import type { Schema } from "./schema.js";
import type { Change, Core, Expression, Select, Source } from "./syntax.js";
import { Unsupported, folded } from "./tokens.js";

/** The comment with which an author says that a statement may read whole tables. */
export const INTENDED_SCAN = "/* full scan */";

export function isScanIntended(sql: string): boolean {
  return /(\/\*|--)\s*full scan\b/i.test(sql);
}

/** A step that goes through a table or one of its indexes, or that builds an index of the table for one use. */
const SCAN = /^SCAN (?<name>.+?)(?: USING (?:COVERING )?INDEX (?<index>.+?))?(?: LEFT-JOIN| EXISTS)?$|^SEARCH (?<searched>.+?) USING AUTOMATIC /;
/** The step of a lone `min` or `max`. It reads every row, unless the column is the row id or comes first in an index. */
const EXTREME = /^SEARCH (?<name>\S+)(?: USING (?:COVERING )?INDEX (?<index>\S+))?$/;

/** A table in a statement, or in a view that it uses. */
interface TableUse {
  table: string;
  /** The name that the plan has for it. */
  alias: string;
  /** The SELECT that has it as its first table. */
  core?: Core;
  /** Whether that SELECT ends after some rows, because of LIMIT or EXISTS. */
  isLimited: boolean;
}

function firstTable(source: Source | undefined): Source | undefined {
  return source?.is === "join" ? firstTable(source.left) : source;
}

/** Whether a LIMIT or EXISTS ends the innermost SELECT in `outer`, and nothing in between needs all of its rows. */
function endsEarly(outer: object[]): boolean {
  const parts = outer as { is?: string; limits?: unknown[]; where?: unknown; groups?: unknown; hasAggregate?: boolean }[];
  for (const { is, limits, where, groups, hasAggregate } of parts.toReversed()) {
    if (where || groups || hasAggregate || is === "operation") {
      return false;
    }
    if (limits?.length || is === "exists") {
      return true;
    }
  }
  return false;
}

class TableUses {
  readonly all: TableUse[] = [];
  /** The names and aliases of common table expressions, views and functions. The plan shows their own tables separately. */
  readonly otherNames = new Set<string>();
  #schema: Schema;

  constructor(schema: Schema, statement: Select | Change) {
    this.#schema = schema;
    if (statement.is === "change") {
      this.all.push({ table: statement.table, alias: statement.alias, isLimited: false });
    }
    this.#visit(statement, []);
  }

  /** `outer` has the parts of the syntax tree around `part`, the innermost last. */
  #visit(part: unknown, outer: object[]): void {
    if (typeof part !== "object" || part === null) {
      return;
    }
    const node = part as Source | Select | Change;
    if ("named" in node) {
      node.named.forEach(({ name }) => this.otherNames.add(name));
    } else if (node.is === "table") {
      this.#add(node, outer);
    } else if (node.is === "select" && node.alias) {
      this.otherNames.add(node.alias);
    }
    const around = [...outer, part];
    Object.values(part).forEach((child) => this.#visit(child, around));
  }

  #add(source: Source & { is: "table" }, outer: object[]): void {
    const table = this.otherNames.has(source.name) ? undefined : this.#schema.table(source.name);
    if (!table || table.view) {
      this.otherNames.add(source.alias);
      // The LIMIT of a SELECT on a view also ends the view's own.
      this.#visit(table?.view?.select, outer);
      return;
    }
    const cores = outer.filter((part): part is Core => "results" in part && !("table" in part));
    const innermost = cores.at(-1);
    const core = firstTable(innermost?.from) === source ? innermost : undefined;
    this.all.push({ table: source.name, alias: source.alias, core, isLimited: core !== undefined && endsEarly(outer) });
  }
}

/** The column of a SELECT's `min` or `max`. */
function extremeColumn(part: unknown): string | undefined {
  if (typeof part !== "object" || part === null) {
    return undefined;
  }
  const expression = part as Expression;
  if (expression.is === "call" && ["min", "max"].includes(expression.name) && expression.operands.length === 1) {
    const [operand] = expression.operands;
    return operand.is === "column" ? operand.name : undefined;
  }
  return Object.values(part).map(extremeColumn).find(Boolean);
}

class ScanFinder {
  #store: MemoryStore;
  #schema: Schema;
  #statement: Select | Change;
  #uses: TableUses;
  #steps: string[];

  constructor(sql: string, store: MemoryStore, schema: Schema) {
    this.#store = store;
    this.#schema = schema;
    this.#statement = parseStatement(sql);
    this.#uses = new TableUses(schema, this.#statement);
    this.#steps = store.inspect(`EXPLAIN QUERY PLAN ${sql}`).rows.map((row) => String(row[3]));
  }

  tables(): string[] {
    return [...new Set(this.#steps.flatMap((step) => this.#ofExtreme(step) ?? this.#ofScan(step) ?? []))];
  }

  #ofScan(step: string): string | undefined {
    const { name, searched, index } = SCAN.exec(step)?.groups ?? {};
    const alias = folded(name ?? searched ?? "");
    if (!alias || (index && this.#isPartial(index))) {
      return undefined;
    }
    const uses = this.#uses.all.filter((use) => use.alias === alias);
    if (uses.length === 0) {
      return this.#referringTable(alias);
    }
    const isSorted = this.#steps.some((other) => other.startsWith("USE TEMP B-TREE FOR ORDER BY"));
    const isLimited = !searched && !isSorted && uses.some((use) => use.isLimited);
    return isLimited ? undefined : uses[0].table;
  }

  /** A table that the statement does not name is read for a foreign key. An INSERT has such a step too, but rarely runs it. */
  #referringTable(name: string): string | undefined {
    const changesRows = this.#statement.is === "change" && !this.#statement.inserted;
    return changesRows && !this.#uses.otherNames.has(name) && this.#schema.table(name) ? name : undefined;
  }

  #ofExtreme(step: string): string | undefined {
    const { name = "", index } = EXTREME.exec(step)?.groups ?? {};
    const use = this.#uses.all.find(({ alias, core }) => alias === folded(name) && core?.hasAggregate);
    const column = extremeColumn(use?.core?.results);
    if (!use || !column) {
      return undefined;
    }
    const isRowId = this.#schema.table(use.table)?.columns.some((it) => it.name === column && it.isRowId);
    const leadingColumn = index && this.#store.inspect("SELECT name FROM pragma_index_info(?) WHERE seqno = 0", index).rows[0]?.[0];
    return isRowId || folded(String(leadingColumn)) === column ? undefined : use.table;
  }

  /** A partial index has only some rows of its table. */
  #isPartial(index: string): boolean {
    const sql = "SELECT 1 FROM sqlite_schema AS s, pragma_index_list(s.tbl_name) AS i WHERE s.name = ?1 AND i.name = ?1 AND i.partial";
    return this.#store.inspect(sql, index).rows.length > 0;
  }
}

/** The tables that a valid statement reads in full. Throws `StoreError` if it has no plan. */
export function scannedTables(sql: string, store: MemoryStore, schema: Schema): string[] {
  try {
    return new ScanFinder(sql, store, schema).tables();
  } catch (error) {
    if (error instanceof Unsupported) {
      return [];
    }
    throw error;
  }
}
