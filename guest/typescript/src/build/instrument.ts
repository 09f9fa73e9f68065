// Adds the counters of `engine/watch.ts` to the functions and loops of the author's own files and to the loops of packages, and
// makes the table of places. It also lists the author's texts that look like queries, for `first.ts`.

import { parse, type AnyNode, type Function, type Node } from "acorn";

import { ENTER, LEAVE, stepOf } from "../engine/counters.js";
import { isOwn, origin, packageOf, type Places } from "../engine/places.js";
import type { SourceMap } from "./bundle.js";
import { Mistake } from "./mistake.js";

/**
 * The steps of each kind of site before its first report. Each has its own counter, so that an endless loop reports itself however
 * long others have run before it.
 */
const FIRST_STEPS = { loop: 0, function: 200, inPackage: 1_000 };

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

/** The places of a bundle. */
function placesOf(code: string, { sources, names, mappings }: SourceMap): Places {
  const table: number[] = [];
  const [renamed, codeLines] = [new Map<string, string>(), code.split("\n")];
  const hasLines = sources.map(isOwn);
  let [file, fileLine, name] = [0, 1, 0];
  mappings.split(";").forEach((segments, index) => {
    let column = 0;
    for (const segment of segments ? segments.split(",") : []) {
      const [columns, files = 0, lines = 0, , toName] = numbers(segment);
      [column, file, fileLine] = [column + columns, file + files, fileLine + lines];
      name += toName ?? 0;
      if (toName !== undefined && hasLines[file]) {
        // esbuild appends a number to a name that another file has too.
        const bundled = /^[\w$]+\d(?![\w$])/.exec(codeLines[index].slice(column))?.[0];
        if (bundled?.startsWith(names[name])) {
          renamed.set(bundled, names[name]);
        }
      }
      if (file !== table.at(-2) || (hasLines[file] && fileLine !== table.at(-1))) {
        table.push(index + 1, column, file, hasLines[file] ? fileLine : 0);
      }
    }
  });
  return { bundle: "", files: sources, table: Uint32Array.from(table), renamed };
}

/** The packages that the library itself uses in calls. */
const OF_THE_LIBRARY = ["@bufbuild/protobuf", "whatwg-url", "webidl-conversions", "tr46", "punycode"];

/** The parts of the bundle that get counters, with their offsets. esbuild begins the statements of each file with its name. */
function partsOf(code: string, files: string[]): { offset: number; text: string; isOwn: boolean }[] {
  const known = new Set(files);
  const heads = [...code.matchAll(/^\/\/ (.+)$/gm)].filter(([, file]) => known.has(file));
  return heads.flatMap(({ 1: file, index }, at) => {
    const text = code.slice(index, heads[at + 1]?.index);
    const name = packageOf(file);
    const isCounted = isOwn(file) || (name && !OF_THE_LIBRARY.includes(name) && /\b(for|while) \(/.test(text));
    return isCounted ? [{ offset: index, text, isOwn: !name }] : [];
  });
}

/** Returns a function that finds the line and the column of an offset. */
function locator(code: string): (offset: number) => { line: number; column: number } {
  const starts = [0, ...Array.from(code.matchAll(/\n/g), ({ index }) => index + 1)];
  return (offset) => {
    let [low, high] = [0, starts.length];
    while (high - low > 1) {
      const middle = (low + high) >> 1;
      [low, high] = starts[middle] <= offset ? [middle, high] : [low, middle];
    }
    return { line: low + 1, column: offset - starts[low] };
  };
}

/** The text of a constant, if it begins like a query. */
function queryIn(node: AnyNode): string | undefined {
  const isPlainTemplate = node.type === "TemplateLiteral" && node.expressions.length === 0;
  const text = isPlainTemplate ? node.quasis[0].value.cooked : node.type === "Literal" ? node.value : undefined;
  return typeof text === "string" && /^\s*(select|with)\s/i.test(text) ? text : undefined;
}

/** Finds the insertions for a bundle, in their order, the sites of their counters (see `engine/watch.ts`), and the queries. */
function insertionsFor(code: string, places: Places): { insertions: Insertion[]; sites: (string | null)[]; queries: string[] } {
  const queries = new Set<string>();
  const [insertions, sites, locate] = [[] as Insertion[], [] as (string | null)[], locator(code)];
  for (const part of partsOf(code, places.files)) {
    const insert = (offset: number, text: string) => insertions.push({ offset: part.offset + offset, ...locate(part.offset + offset), text });
    const placeOf = (node: Node) => {
      const { line, column } = locate(part.offset + node.start);
      const place = origin(places, line, column);
      return `${place?.file}:${place?.line}`;
    };
    const visit = (node: AnyNode, isInFunction: boolean): void => {
      const isFunction = part.isOwn && FUNCTIONS.includes(node.type);
      if (isInFunction && (node.type === "AwaitExpression" || (node.type === "ForOfStatement" && node.await))) {
        const why = "a call ends when its function returns, so use the synchronous form";
        throw new Mistake(`${placeOf(node)}: await is not available in a module's functions: ${why}`);
      }
      const query = part.isOwn ? queryIn(node) : undefined;
      if (query) {
        queries.add(query);
      }
      const body = isFunction || LOOPS.includes(node.type) ? (node as Function).body : undefined;
      for (const child of childrenOf(node)) {
        if (child !== body) {
          visit(child, isInFunction || isFunction);
          continue;
        }
        const site = sites.push(!part.isOwn ? null : isFunction ? "" : placeOf(node)) - 1;
        const step = stepOf(site);
        const isBlock = child.type === "BlockStatement";
        // A generator leaves its function without ending it.
        const [before, after] = isFunction && !(node as Function).generator ? [ENTER + step, LEAVE] : [step, ""];
        insert(child.start + Number(isBlock), isBlock ? before : `{${before}${isFunction ? "return " : ""}`);
        visit(child, isInFunction || isFunction);
        insert(child.end - Number(isBlock), isBlock ? after : `${after}}`);
      }
    };
    // With its parentheses, the body of an arrow function is all that follows the arrow.
    const options = { ecmaVersion: "latest", allowImportExportEverywhere: true, allowAwaitOutsideFunction: true, preserveParens: true } as const;
    visit(parse(part.text, options), false);
  }
  return { insertions: insertions.sort((a, b) => a.offset - b.offset), sites, queries: [...queries] };
}

function childrenOf(node: AnyNode): AnyNode[] {
  const children: AnyNode[] = [];
  for (const value of Object.values(node)) {
    if (Array.isArray(value)) {
      value.forEach((item) => item && children.push(item));
    } else if (typeof value?.type === "string") {
      children.push(value);
    }
  }
  return children;
}

/** The statements that declare the counters of these sites. */
function countersOf(sites: (string | null)[]): string {
  const names = sites.map((_, site) => `$telegraft${site}`);
  const firsts = sites.map((place) => FIRST_STEPS[place === null ? "inPackage" : place ? "loop" : "function"]);
  const reset = names.map((name, site) => `${name}=${firsts[site]};`).join("");
  return `${names.map((name) => `var ${name};`).join("")}$telegraft.sites=${JSON.stringify(sites)};($telegraft.reset=()=>{${reset}})();`;
}

/** The statement that lists these queries. It is in ASCII like the rest of the bundle, so that no character counts as a line's end. */
function queryListOf(queries: string[]): string {
  const escape = (character: string): string => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return `$telegraft.queries=${JSON.stringify(queries).replace(/[^ -~]/g, escape)};`;
}

/** The bundle with the counters, and its places. */
export function instrument(code: string, map: SourceMap): { code: string; places: Places } {
  const places = placesOf(code, map);
  const { insertions, sites, queries } = insertionsFor(code, places);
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
  return { code: queryListOf(queries) + countersOf(sites) + parts.join("") + code.slice(insertions.at(-1)?.offset ?? 0), places };
}
