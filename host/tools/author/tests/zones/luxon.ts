// A module whose own code names nothing of `Intl`.

import { DateTime } from "luxon";

import { Module } from "./.telegraft/index.js";

export default new Module({
  migrations: [() => {}],
  commands: { try: (_store, _context, { name }) => ({ text: DateTime.fromMillis(0, { zone: name }).toISO() ?? "invalid" }) },
  queries: { convert: () => ({}) },
});
