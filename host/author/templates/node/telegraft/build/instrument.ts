// Adds the counters of `engine/watch.ts` to the functions and loops of the author's own files, and makes the table of places.

import { parse, type AnyNode, type Function, type Node } from "acorn";

import { isOwn, origin, type Places } from "../engine/places.js";
import type { SourceMap } from "./bundle.js";
import { Mistake } from "./mistake.js";

const STEP = "if(--$telegraft.steps<0)$telegraft.step();";
const ENTER = `try{if(++$telegraft.depth>$telegraft.deep)$telegraft.deeper();${STEP}`;
const LEAVE = "}finally{$telegraft.depth--}";

const LOOPS = ["ForStatement", "ForInStatement", "ForOfStatement", "WhileStatement", "DoWhileStatement"];
const FUNCTIONS = ["FunctionDeclaration", "FunctionExpression", "ArrowFunctionExpression"];

const DIGITS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/** A text without line ends, and where to insert it. */
interface Insertion {
  offset: number;
  line: number;
  column: number;
  text: string;
}

/** The numbers in a segment of a source map. */
function numbers(segment: string): number[] {
  const found: number[] = [];
  let [value, shift] = [0, 0];
  for (const character of segment) {
    const digit = DIGITS.indexOf(character);
    value |= (digit & 31) << shift;
    shift += 5;
    if (digit < 32) {
      found.push(value & 1 ? -(value >>> 1) : value >>> 1);
      [value, shift] = [0, 0];
    }
  }
  return found;
}

/** The places of a source map. */
function placesOf({ sources, mappings }: SourceMap): Places {
  const table: number[] = [];
  const hasLines = sources.map(isOwn);
  let [file, fileLine] = [0, 1];
  mappings.split(";").forEach((segments, index) => {
    let column = 0;
    for (const segment of segments ? segments.split(",") : []) {
      const [columns, files = 0, lines = 0] = numbers(segment);
      [column, file, fileLine] = [column + columns, file + files, fileLine + lines];
      if (file !== table.at(-2) || (hasLines[file] && fileLine !== table.at(-1))) {
        table.push(index + 1, column, file, hasLines[file] ? fileLine : 0);
      }
    }
  });
  return { files: sources, table: Uint32Array.from(table) };
}

/** The bundle with spaces in place of all but the author's files. esbuild begins the statements of each file with its name. */
function ownCode(code: string, files: string[]): string {
  const heads = new Map(files.map((file) => [`// ${file}`, isOwn(file)]));
  let isKept = false;
  const lines = code.split("\n").map((line) => {
    isKept = heads.get(line) ?? isKept;
    return isKept ? line : " ".repeat(line.length);
  });
  return lines.join("\n");
}

/** Finds the insertions for a bundle, in their order. */
function insertionsFor(code: string, places: Places): Insertion[] {
  const found: Insertion[] = [];
  const insert = (node: Node, edge: "start" | "end", inward: number, text: string) => {
    const { line, column } = node.loc![edge];
    const by = edge === "start" ? inward : -inward;
    found.push({ offset: node[edge] + by, line, column: column + by, text });
  };
  const visit = (node: AnyNode, isInFunction: boolean): void => {
    const isFunction = FUNCTIONS.includes(node.type);
    if (isInFunction && (node.type === "AwaitExpression" || (node.type === "ForOfStatement" && node.await))) {
      const place = origin(places, node.loc!.start.line, node.loc!.start.column);
      const why = "a call ends when its function returns, so use the synchronous form";
      throw new Mistake(`${place?.file}:${place?.line}: await is not available in a module's functions: ${why}`);
    }
    const body = isFunction || LOOPS.includes(node.type) ? (node as Function).body : undefined;
    for (const child of Object.values(node).flat() as (AnyNode | null)[]) {
      if (typeof child?.type !== "string") {
        continue;
      }
      if (child !== body) {
        visit(child, isInFunction || isFunction);
        continue;
      }
      const isBlock = child.type === "BlockStatement";
      // A generator leaves its function without ending it.
      const [before, after] = isFunction && !(node as Function).generator ? [ENTER, LEAVE] : [STEP, ""];
      insert(child, "start", isBlock ? 1 : 0, isBlock ? before : `{${before}${isFunction ? "return " : ""}`);
      visit(child, isInFunction || isFunction);
      insert(child, "end", isBlock ? 1 : 0, isBlock ? after : `${after}}`);
    }
  };
  // With its parentheses, the body of an arrow function is all that follows the arrow.
  const options = { ecmaVersion: "latest", sourceType: "module", locations: true, preserveParens: true } as const;
  visit(parse(ownCode(code, places.files), options), false);
  return found.sort((a, b) => a.offset - b.offset);
}

/** The bundle with the counters, and its places. */
export function instrument(code: string, map: SourceMap): { code: string; places: Places } {
  const places = placesOf(map);
  const insertions = insertionsFor(code, places);
  const { table } = places;
  let [next, shift] = [0, 0];
  for (let at = 0; at < table.length; at += 4) {
    const [line, column] = [table[at], table[at + 1]];
    shift = line === table[at - 4] ? shift : 0;
    for (let it; (it = insertions[next]) && (it.line < line || (it.line === line && it.column < column)); next++) {
      shift += it.line === line ? it.text.length : 0;
    }
    table[at + 1] += shift;
  }
  const parts = insertions.map(({ offset, text }, at) => code.slice(insertions[at - 1]?.offset ?? 0, offset) + text);
  return { code: parts.join("") + code.slice(insertions.at(-1)?.offset ?? 0), places };
}
