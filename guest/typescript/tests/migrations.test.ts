// Migrations with names run once each, in whichever order branches are merged.

import assert from "node:assert/strict";
import { test } from "node:test";

import { create, toBinary } from "@bufbuild/protobuf";
import { FileDescriptorSetSchema } from "@bufbuild/protobuf/wkt";

import { Backfill, Module, type Definition, type Store } from "../src/index.js";
import { Machine } from "../src/testing.js";

type Migrations = Definition["migrations"];

const schema = (store: Store) => store.execute("CREATE TABLE services (name TEXT)");
const adding = (name: string) => ({
  name,
  up: (store: Store) => store.execute("INSERT INTO services VALUES (?)", name),
  down: (store: Store) => store.execute("DELETE FROM services WHERE name = ?", name),
});
const massage = adding("massage");
const yoga = adding("yoga");

function moduleWith(migrations: Migrations) {
  const file = [{ name: "spa", syntax: "proto3", service: [{ name: "Spa" }] }];
  const service = toBinary(FileDescriptorSetSchema, create(FileDescriptorSetSchema, { file }));
  return new Module({ name: "spa", version: "1", service, imported: [] }, { migrations });
}

function upgraded(machine: Machine, migrations: Migrations): Machine {
  const next = new Machine(moduleWith(migrations), machine.store);
  next.upgrade(machine.module.schema);
  return next;
}

const services = (machine: Machine) => machine.store.query("SELECT name FROM services ORDER BY rowid").map(({ name }) => name);

test("a merged migration runs once, and is undone first", () => {
  const merged = upgraded(new Machine(moduleWith([schema, massage])), [schema, yoga, massage]);
  assert.deepEqual(services(merged), ["massage", "yoga"]);
  merged.downgrade(2);
  assert.deepEqual(services(merged), ["massage"]);
  merged.upgrade(2);
  assert.deepEqual(services(merged), ["massage", "yoga"]);
});

test("a migration can get its name after it ran", () => {
  const named = upgraded(new Machine(moduleWith([schema, massage.up])), [schema, massage, adding("sauna")]);
  assert.deepEqual(services(upgraded(named, [schema, yoga, massage, adding("sauna")])), ["massage", "sauna", "yoga"]);
});

test("the backfill of a merged migration runs, although that is not the last of the list", () => {
  const backfills = [new Backfill({ name: "upper", table: "services", key: "rowid", set: "name = upper(name)" })];
  const merged = upgraded(new Machine(moduleWith([schema, massage])), [schema, { ...yoga, backfills }, massage]);
  merged.advance(1);
  assert.deepEqual(services(merged), ["MASSAGE", "YOGA"]);
});

test("a list that does not continue the machine's is refused with advice", () => {
  const machine = new Machine(moduleWith([schema, massage]));
  assert.throws(() => upgraded(machine, [schema, adding("renamed"), yoga]), /massage has run, and this version does not have it/);
  assert.throws(() => upgraded(machine, [schema, yoga.up, massage]), /migration 2 has no name, and massage has run in its place/);
  assert.throws(() => upgraded(machine, [massage, { name: "schema", up: schema }, yoga]), /stands before one that has run without a name/);
  assert.throws(() => moduleWith([schema, massage, yoga.up]), /migration 3 needs a name/);
  assert.throws(() => moduleWith([schema, massage, massage]), /two migrations have the name massage/);
  assert.deepEqual(services(machine), ["massage"]);
});

test("a list with pairs can be a constant of its own", () => {
  const migrations = [schema, [yoga.up, yoga.down]];
  assert.equal(moduleWith(migrations).isReversible, true);
  assert.throws(() => moduleWith([[schema, schema, schema]]), /has two functions/);
});
