// Refuses the columns that would be lost when a row becomes an object.

import { StoreError } from "./failure.js";

/** Throws `StoreError` unless each column can have its own key. */
export function checkColumnNames(columns: string[]): void {
  const repeatedName = columns.find((name, at) => columns.indexOf(name) < at);
  if (repeatedName !== undefined) {
    throw new StoreError("invalid", `several columns have the name ${repeatedName}: select only one, name the others with AS, or use store.rows`);
  }
  if (columns.includes("__proto__")) {
    throw new StoreError("invalid", "a row cannot keep a column with the name __proto__: rename it with AS");
  }
}
