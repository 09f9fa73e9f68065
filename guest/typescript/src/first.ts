// Has SQLite stop at the first row of a query. The libraries for the other languages follow the same rule.

const TOKEN = /(--[^\n]*|\/\*[^]*?(?:\*\/|$))|'[^']*'?|"[^"]*"?|`[^`]*`?|\[[^\]]*\]?|[\w$:@\x80-\uffff]+|[^\s;]/g;
const WITHOUT_LIMIT = ["limit", "values", "into", "update", "delete"];

/** What `limited` returns, for the statements of `prepareLimited`. The engine finds a literal in an object without reading its text. */
const prepared: Record<string, string | undefined> = Object.create(null);

/** Does the work of `limited` for these texts now, so that no call has to. */
export function prepareLimited(statements: string[]): void {
  for (const sql of statements) {
    prepared[sql] = withLimit(sql);
  }
}

/** A SELECT with `LIMIT 1`. Any other statement is unchanged, and so is one that has its own LIMIT. */
export function limited(sql: string): string {
  // The store explains a statement that is no text.
  return typeof sql === "string" ? (prepared[sql] ?? withLimit(sql)) : sql;
}

function withLimit(sql: string): string {
  // The usual statements need no tokens, which cost much fuel.
  if ("IUD".includes(sql[0]) || sql.endsWith(" LIMIT 1")) {
    return sql;
  }
  const lower = sql.toLowerCase();
  const isUnusual = lower.includes("limit") || lower.includes("values") || sql.includes(";") || sql.includes("--") || sql.includes("/*");
  if (lower.startsWith("select") && !isUnusual) {
    return `${sql} LIMIT 1`;
  }
  let [end, depth] = [0, 0];
  for (const match of sql.matchAll(TOKEN)) {
    if (match[1]) {
      continue;
    }
    const token = match[0].toLowerCase();
    if (end === 0 ? token !== "select" && token !== "with" : depth === 0 && WITHOUT_LIMIT.includes(token)) {
      return sql;
    }
    depth += Number(token === "(") - Number(token === ")");
    end = match.index + match[0].length;
  }
  return end ? `${sql.slice(0, end)} LIMIT 1` : sql;
}
