// Finds the constant statements of a program, and which migration, if any, each belongs to.

import type { AnyNode, CallExpression, Property } from "acorn";

import { limited } from "../../first.js";
import { itemsOf, propertyOf, resolved, valuesOf } from "./constants.js";
import { childrenOf, isFunction, keyOf, type Binding, type Program } from "./program.js";

/** A constant statement in a call. */
export interface Site {
  sql: string;
  /** The argument that has it. */
  node: AnyNode;
  /** The method of the store that runs it. */
  method: string;
  /** The number of parameters, if the call shows it. */
  given?: number;
  /** Whether the author may expect it to fail. */
  isInTry: boolean;
}

/** Each list has the order in which the code would run. */
export interface Sites {
  all: Site[];
  /** Those that methods, alarms and handlers can reach. */
  ofCalls: Site[];
  ofMigrations: Site[];
  /** The definitions of backfills, by their names. */
  backfills: Map<unknown, { node: AnyNode }>;
  /** All code that decides what the migrations do, if that is known. */
  code?: string;
  /** By migration, unless their list is computed. */
  steps?: Record<"up" | "down" | "backfills", Site[] | undefined>[];
}

/** The text that the store gets for a statement. */
export function textOf({ sql, method }: Site): string {
  return method === "first" ? limited(sql) : sql;
}

const METHODS = ["execute", "query", "first", "rows"];
const STATEMENT = /^(\s|--.*\n|\/\*[^]*?\*\/)*(select|insert|replace|update|delete|with|values|create|alter|drop)\s/i;

/** The statements in an argument. If that is a parameter of the author's own function, they are in the calls of this. */
function sitesIn(program: Program, call: CallExpression, at: number, seen: AnyNode[] = []): Omit<Site, "method">[] {
  const node = call.arguments[at];
  if (!node || seen.includes(call) || call.arguments.slice(0, at).some(({ type }) => type === "SpreadElement")) {
    return [];
  }
  const { declaration: owner, isChanged } = program.bindings.get(node) ?? {};
  if (isFunction(owner) && !isChanged) {
    const position = owner.params.findIndex((param) => program.bindings.get(param) === program.bindings.get(node));
    const parent = program.parents.get(owner)!;
    const name = parent.type === "VariableDeclarator" ? parent.id : owner.id;
    return ((name && program.bindings.get(name)?.uses) ?? []).flatMap((use) => {
      const outer = program.parents.get(use)!;
      return outer.type === "CallExpression" && outer.callee === use ? sitesIn(program, outer, position, [...seen, call]) : [];
    });
  }
  const given = seen.length > 0 || call.arguments.some(({ type }) => type === "SpreadElement") ? undefined : call.arguments.length - 1;
  const isInTry = [...seen, call].some((one) => program.around(one, ({ type }) => type === "TryStatement"));
  return valuesOf(program, node).map((sql) => ({ sql: String(sql), node, given, isInTry }));
}

/** Other objects have such methods too, so either the object's name or the text must look right. */
function sitesOfCall(program: Program, node: AnyNode): Site[] {
  if (node.type !== "CallExpression" || node.callee.type !== "MemberExpression" || !METHODS.includes(keyOf(node.callee) ?? "")) {
    return [];
  }
  const isStore = /\bstore\d*$/.test(program.text(node.callee.object));
  const method = keyOf(node.callee)!;
  const statements = sitesIn(program, node, 0).filter(({ sql }) => isStore || STATEMENT.test(sql));
  return statements.map((statement) => ({ ...statement, method }));
}

/** The nodes of `root`, and of the declarations of the names in it, each at its first use. */
function reached(program: Program, root: AnyNode, isCut: (node: AnyNode) => boolean): Set<AnyNode> {
  const isDefinition = (node: AnyNode): boolean => isFunction(node.type === "VariableDeclarator" ? node.init : node.type === "FunctionDeclaration" ? node : null);
  const seen = new Set<AnyNode>();
  for (const stack = [root]; stack.length > 0; ) {
    const node = stack.pop()!;
    if (!seen.has(node) && !isCut(node)) {
      seen.add(node);
      // A method may use the other properties of its object.
      const value = resolved(program, node);
      const isAlone = value !== node && !(node.type === "MemberExpression" && /\bthis\b/.test(program.text(value)));
      const target = isAlone ? value : program.bindings.get(node)?.declaration;
      (target ? [target] : childrenOf(node).filter((child) => !isDefinition(child))).reverse().forEach((next) => stack.push(next));
    }
  }
  return seen;
}

/** Whether code outside of `nodes` uses a variable's object, which it may then change in any way. */
function isShared(program: Program, { declaration, uses }: Binding, nodes: Set<AnyNode>): boolean {
  if (declaration.type !== "VariableDeclarator" || !declaration.init) {
    return false;
  }
  const value = resolved(program, declaration.init);
  const isFixed = isFunction(value) || /Literal|Binary/.test(value.type) || /^new (Backfill|Module)/.test(program.text(value));
  return !isFixed && uses.some((use) => use !== declaration.id && !nodes.has(use));
}

/** The text of these nodes, and of what the top level does. Undefined if they use a package, or a variable that may change. */
function codeOf(program: Program, list: AnyNode, nodes: Set<AnyNode>): string | undefined {
  const imports = childrenOf(program.nodes[0]).filter((node) => node.type === "ImportDeclaration");
  const foreign = imports.filter(({ source }) => !/telegraft\/(index|module)/.test(String(source.value))).flatMap(({ specifiers }) => specifiers);
  const names = new Set(["require", "__require", ...foreign.map(({ local }) => local.name)]);
  const isForeign = (node: AnyNode): boolean => node.type === "Identifier" && !program.bindings.has(node) && names.has(node.name);
  const mayChange = (binding: Binding): boolean => !program.around(binding.declaration, isFunction) && (binding.isChanged || isShared(program, binding, nodes));
  const bindings = new Set([...nodes].flatMap((node) => program.bindings.get(node) ?? []));
  if ([...nodes].some(isForeign) || [...bindings].some(mayChange)) {
    return undefined;
  }
  const effects = childrenOf(program.nodes[0]).filter(({ type }) => type.endsWith("Statement"));
  const parts = [...nodes].filter((node) => !nodes.has(program.parents.get(node)!));
  return [list, ...effects, ...parts].map((node) => program.text(node)).join("\n");
}

export function findSites(program: Program): Sites {
  const byNode = new Map<AnyNode, Site[]>();
  const all = program.nodes.flatMap((node) => sitesOfCall(program, node));
  all.forEach((site) => byNode.set(site.node, [...(byNode.get(site.node) ?? []), site]));
  const isNew = (node: AnyNode | undefined, name: string): boolean => node?.type === "NewExpression" && program.text(node.callee).includes(name);
  const lists = program.nodes.filter((node): node is Property => node.type === "Property" && keyOf(node) === "migrations");
  const list = lists.findLast((node) => isNew(program.parents.get(program.parents.get(node)!), "Module")) ?? lists.at(-1);
  const names = program.nodes.flatMap((node) => (isNew(program.parents.get(node), "Backfill") && propertyOf(node, "name")) || []);
  const backfills = new Map(names.map((node) => [valuesOf(program, node)[0], { node }]));
  if (!list) {
    return { all, backfills, ofCalls: [], ofMigrations: [] };
  }
  const definition = program.parents.get(list)!;
  // Code names the module to make calls, and a backfill to ask whether it is done. Neither runs their functions.
  const from = (root: AnyNode | undefined, withBackfills = false): Site[] | undefined => {
    const isCut = (node: AnyNode): boolean => node === (root === definition ? list : definition) || (!withBackfills && isNew(node, "Backfill"));
    return root && [...reached(program, root, isCut)].flatMap((node) => byNode.get(node) ?? []);
  };
  const steps = itemsOf(program, list.value)?.map((item) => {
    const step = resolved(program, item);
    const [up, down] = isFunction(step) ? [step] : (itemsOf(program, step) ?? [propertyOf(step, "up"), propertyOf(step, "down")]);
    return { up: from(up), down: from(down), backfills: from(propertyOf(step, "backfills"), true) };
  });
  const code = codeOf(program, list, reached(program, list.value, (node) => node === definition));
  return { all, backfills, code, ofCalls: from(definition)!, ofMigrations: from(list.value, true)!, steps };
}
