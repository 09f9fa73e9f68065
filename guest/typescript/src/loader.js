// Lets Node.js import what the build can bundle: TypeScript, JSON, and files without their ending.
// Use it with `node --import @telegraft/module/loader`. It also records what native tests need to imitate a host (`native/records.ts`).

import { existsSync, readFileSync } from "node:fs";
import { createRequire, registerHooks } from "node:module";
import { basename, dirname, join } from "node:path";
import { fileURLToPath } from "node:url";

const require = createRequire(import.meta.url);
const LIBRARY = new URL(".", import.meta.url).href;
const RECORDS = "telegraft.records";

registerHooks({ resolve, load });
process.setSourceMapsEnabled(true);
removeTemporal();
startRecords();

/** The engine has no `Temporal`. A polyfill would hand out that of Node.js, which has the computer's clock and zones. */
function removeTemporal() {
  Reflect.deleteProperty(globalThis, "Temporal");
  Reflect.deleteProperty(Date.prototype, "toTemporalInstant");
}

function startRecords() {
  /** @type {import("./native/records.js").Records} */
  const records = { variables: new Map(), formatArguments: new WeakMap() };
  Reflect.set(globalThis, Symbol.for(RECORDS), records);
  /** @type {(formatter: object, values: unknown[]) => object} */
  const recorded = (formatter, values) => {
    records.formatArguments.set(formatter, values);
    return formatter;
  };
  Intl.DateTimeFormat = new Proxy(Intl.DateTimeFormat, {
    construct: (target, values, newTarget) => recorded(Reflect.construct(target, values, newTarget), values),
    apply: (target, _this, values) => recorded(Reflect.construct(target, values), values),
  });
}

/**
 * Whether a folder is one of its project's folders for tests, or is within one.
 * @param {string} folder
 * @returns {boolean}
 */
function isForTests(folder) {
  if (folder === dirname(folder) || ["telegraft.toml", "package.json"].some((name) => existsSync(join(folder, name)))) {
    return false;
  }
  return ["test", "tests", "__tests__"].includes(basename(folder)) || isForTests(dirname(folder));
}

/**
 * Whether a file may be one of a module's own sources.
 * @param {string} url
 */
function isAuthors(url) {
  if (!url.startsWith("file:") || url.startsWith(LIBRARY) || /\/(node_modules|\.telegraft)\/|\.(test|spec)\.\w+$/.test(url)) {
    return false;
  }
  return !isForTests(dirname(fileURLToPath(url)));
}

/**
 * The names that a declaration's pattern binds.
 * @param {import("acorn").Pattern | import("acorn").AssignmentProperty | null} pattern
 * @returns {string[]}
 */
function namesIn(pattern) {
  switch (pattern?.type) {
    case "Identifier":
      return [pattern.name];
    case "ObjectPattern":
      return pattern.properties.flatMap(namesIn);
    case "ArrayPattern":
      return pattern.elements.flatMap(namesIn);
    case "Property":
      return namesIn(pattern.value);
    case "AssignmentPattern":
      return namesIn(pattern.left);
    case "RestElement":
      return namesIn(pattern.argument);
    default:
      return [];
  }
}

/**
 * A file's code, with a last statement that records the variables of its top level.
 * @param {string} code
 * @param {boolean} [isJson] A JSON file gets a variable for each of its keys. Only the last one, for the whole file, is recorded.
 */
function withRecordOfVariables(code, isJson = false) {
  const { parse } = /** @type {typeof import("acorn")} */ (require("acorn"));
  /** @type {import("acorn").Program} */
  let program;
  try {
    program = parse(code, { ecmaVersion: "latest", sourceType: "module" });
  } catch {
    // Node.js reports a syntax error with its file.
    return code;
  }
  const variables = program.body.flatMap((statement) => {
    const declaration = "declaration" in statement ? statement.declaration : statement;
    if (declaration?.type === "ClassDeclaration" && declaration.id) {
      return [`{ name: "${declaration.id.name}", get: () => ${declaration.id.name} }`];
    }
    if (declaration?.type !== "VariableDeclaration") {
      return [];
    }
    const isAssignable = declaration.kind === "let" || declaration.kind === "var";
    const names = declaration.declarations.flatMap(({ id }) => namesIn(id));
    return names.map((name) => `{ name: "${name}", get: () => ${name}, ${isAssignable ? `set: ($telegraft) => ${name} = $telegraft` : ""} }`);
  });
  const recorded = isJson ? variables.slice(-1) : variables;
  return `${code}\n;globalThis[globalThis.Symbol.for("${RECORDS}")]?.variables.set(import.meta.url, [${recorded.join(", ")}]);`;
}

/**
 * Whether `require` asks for a file. Packages expect its usual rules, also for JSON.
 * @param {{ conditions: string[] }} context
 */
function isRequired({ conditions }) {
  return conditions.includes("require");
}

/** @type {import("node:module").ResolveHookSync} */
function resolve(specifier, context, next) {
  if (isRequired(context)) {
    return next(specifier, context);
  }
  // The library has hundreds of imports, and a failed attempt is slow.
  if (context.parentURL?.startsWith(LIBRARY) && specifier.startsWith(".")) {
    return { url: new URL(specifier.replace(/\.js$/, ".ts"), context.parentURL).href, shortCircuit: true };
  }
  try {
    return next(specifier, context);
  } catch (error) {
    const stem = specifier.replace(/\.js$/, "");
    for (const ending of [".ts", ".js", "/index.ts", "/index.js"]) {
      try {
        return next(stem + ending, context);
      } catch {
        // If no ending fits, the first error has the name that the author wrote.
      }
    }
    throw error;
  }
}

/** @type {import("node:module").LoadHookSync} */
function load(url, context, next) {
  if (isRequired(context)) {
    return next(url, context);
  }
  const ending = /^file:.*\.(ts|json)$/.exec(url)?.[1];
  if (ending !== "ts" && ending !== "json") {
    const loaded = next(url, context);
    if (loaded.format !== "module" || !isAuthors(url)) {
      return loaded;
    }
    return { ...loaded, source: withRecordOfVariables(String(loaded.source)) };
  }
  // Node.js itself strips no types in `node_modules`, and refuses enums.
  const { transformSync } = /** @type {typeof import("esbuild")} */ (require("esbuild"));
  /** @type {import("esbuild").TransformOptions} */
  const options = { loader: ending, format: "esm", target: "es2022", sourcemap: "inline", sourcefile: fileURLToPath(url) };
  const { code } = transformSync(readFileSync(new URL(url)), options);
  return { format: "module", source: isAuthors(url) ? withRecordOfVariables(code, ending === "json") : code, shortCircuit: true };
}
