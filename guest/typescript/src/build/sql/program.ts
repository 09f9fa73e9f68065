// The author's sources as one syntax tree, in which each name is linked to its declaration.

import { SourceMap, type SourceMapPayload, type SourceMapping } from "node:module";
import { relative, resolve } from "node:path";

import { parse, type AnyNode, type Function as FunctionNode } from "acorn";
import { build, type Plugin } from "esbuild";

export interface Place {
  file: string;
  line: number;
}

export interface Binding {
  /** The variable's declarator, the class, the function, or the function or loop that has the name as a parameter. */
  declaration: AnyNode;
  /** Its value, if the declaration has one just for this name. */
  value?: AnyNode | null;
  uses: AnyNode[];
  /** Whether anything assigns to it, or to a part of it. */
  isChanged?: boolean;
}

const MUTATORS = ["push", "pop", "shift", "unshift", "splice", "sort", "reverse", "fill"];
const BLOCKS = ["BlockStatement", "ForStatement", "ForInStatement", "ForOfStatement", "SwitchStatement"];

export function isFunction(node: AnyNode | null | undefined): node is AnyNode & FunctionNode {
  return node?.type.includes("Function") === true;
}

/** The name after a dot, or before a colon. */
export function keyOf(node: AnyNode | undefined): string | undefined {
  if (node?.type !== "MemberExpression" && node?.type !== "Property") {
    return undefined;
  }
  const key = node.type === "Property" ? node.key : node.property;
  return key.type === "Literal" ? String(key.value) : key.type === "Identifier" && !node.computed ? key.name : undefined;
}

/** Without the names of properties. */
export function childrenOf(node: AnyNode): AnyNode[] {
  const children: AnyNode[] = [];
  for (const [key, value] of Object.entries(node)) {
    if (typeof value === "object" && !("computed" in node && !node.computed && (key === "key" || key === "property"))) {
      for (const child of Array.isArray(value) ? value : [value]) {
        if (child?.type) {
          children.push(child);
        }
      }
    }
  }
  return children;
}

/** The names that a pattern declares, or that an assignment to it changes. */
function targetsOf(node: AnyNode): (AnyNode & { name: string })[] {
  if (node.type === "Identifier") {
    return [node];
  }
  const children = node.type === "AssignmentPattern" ? [node.left] : node.type === "MemberExpression" ? [node.object] : childrenOf(node);
  return node.type === "CallExpression" ? [] : children.flatMap(targetsOf);
}

export class Program {
  /** Each before its children. */
  readonly nodes: AnyNode[] = [];
  readonly parents = new Map<AnyNode, AnyNode>();
  readonly bindings = new Map<AnyNode, Binding>();
  #scopes = new Map<AnyNode, Map<string, Binding>>();
  #code: string;
  #map: SourceMap;
  /** The author's files, with the offsets of their lines. */
  #sources = new Map<string, { text: string; starts: number[] }>();

  constructor(code: string, map: SourceMapPayload) {
    [this.#code, this.#map] = [code, new SourceMap(map)];
    map.sourcesContent.forEach((content, at) => {
      // A source's own map may lack the text.
      const text = content ?? "";
      const ends = [...text.matchAll(/\r\n|[\n\r\u2028\u2029]/g)].map((end) => end.index + end[0].length);
      this.#sources.set(decodeURIComponent(map.sources[at] ?? ""), { text, starts: [0, ...ends] });
    });
    for (const stack: AnyNode[] = [parse(code, { ecmaVersion: "latest", sourceType: "module", locations: true })]; stack.length > 0; ) {
      const node = stack.pop()!;
      this.nodes.push(node);
      this.#declare(node);
      for (const child of childrenOf(node).reverse()) {
        this.parents.set(child, node);
        stack.push(child);
      }
    }
    this.nodes.forEach((node) => node.type === "Identifier" && this.#link(node));
    this.nodes.forEach((node) => this.#noteChange(node));
  }

  text({ start, end }: AnyNode): string {
    return this.#code.slice(start, end);
  }

  place(node: AnyNode): Place & { column: number } {
    const { line, column } = node.loc!.start;
    const entry = this.#map.findEntry(line - 1, column) as SourceMapping;
    return { file: decodeURIComponent(entry.originalSource), line: entry.originalLine + 1, column: entry.originalColumn };
  }

  /** The text of a node's file as the author has written it, split where the node begins. */
  source(node: AnyNode): { before: string; from: string } {
    const { file, line, column } = this.place(node);
    const { text, starts } = this.#sources.get(file)!;
    const at = starts[line - 1] + column;
    return { before: text.slice(0, at), from: text.slice(at) };
  }

  /** The nearest node around this one that passes a test. */
  around(node: AnyNode, test: (outer: AnyNode) => unknown): AnyNode | undefined {
    let outer = this.parents.get(node);
    while (outer && !test(outer)) {
      outer = this.parents.get(outer);
    }
    return outer;
  }

  #declare(node: AnyNode): void {
    const block = (isHoisted = false) => this.around(node, (outer) => isFunction(outer) || (!isHoisted && BLOCKS.includes(outer.type))) ?? this.nodes[0];
    const add = (owner: AnyNode, pattern: AnyNode, value?: AnyNode | null, declaration = node): void => {
      const scope = this.#scopes.get(owner) ?? new Map<string, Binding>();
      this.#scopes.set(owner, scope);
      for (const { name } of targetsOf(pattern)) {
        scope.set(name, { declaration, value: pattern.type === "Identifier" ? value : undefined, uses: [], isChanged: scope.has(name) });
      }
    };
    if (node.type === "VariableDeclaration") {
      const parent = this.parents.get(node)!;
      node.declarations.forEach((one) => add(block(node.kind === "var"), one.id, one.init, parent.type === "ForOfStatement" && one.id.type === "Identifier" ? parent : one));
    } else if ((node.type === "FunctionDeclaration" || node.type === "ClassDeclaration") && node.id) {
      add(block(), node.id, node);
    } else if (node.type === "CatchClause" && node.param) {
      add(node, node.param);
    }
    if (isFunction(node)) {
      node.params.forEach((param) => add(node, param));
    }
  }

  #link(node: AnyNode & { name: string }): void {
    const owner = this.around(node, (outer) => this.#scopes.get(outer)?.has(node.name));
    if (owner) {
      const binding = this.#scopes.get(owner)!.get(node.name)!;
      this.bindings.set(node, binding);
      binding.uses.push(node);
    }
  }

  #noteChange(node: AnyNode): void {
    const isMutator = node.type === "CallExpression" && MUTATORS.includes(keyOf(node.callee) ?? "");
    if (isMutator || node.type === "AssignmentExpression" || node.type === "UpdateExpression") {
      targetsOf(childrenOf(node)[0]).forEach((name) => Object.assign(this.bindings.get(name) ?? {}, { isChanged: true }));
    }
  }
}

/** Leaves out the library and installed packages, but not the other packages of a workspace. */
const onlyOwn: Plugin = {
  name: "own",
  setup(bundler) {
    bundler.onResolve({ filter: /(^|\/)\.telegraft\/|^@telegraft\/module|\/telegraft\/(index|messages)(\.[jt]s)?$/ }, () => ({ external: true }));
    bundler.onResolve({ filter: /^[^./]/ }, async ({ path, importer, kind, resolveDir, pluginData }) => {
      const found = pluginData ? undefined : await bundler.resolve(path, { importer, kind, resolveDir, pluginData: true });
      return found && (!found.path || relative(".", found.path).includes("node_modules/")) ? { external: true } : undefined;
    });
  },
};

/** Reads the main file and what it imports. Bundling resolves the imports, and removes the types. */
export async function readProgram(main: string): Promise<Program> {
  const { outputFiles } = await build({
    entryPoints: [resolve(main)],
    absWorkingDir: resolve(),
    bundle: true,
    format: "esm",
    target: "es2022",
    // The statements of a function that nothing calls yet need their types too.
    treeShaking: false,
    sourcemap: "external",
    outfile: "own.js",
    write: false,
    logLevel: "silent",
    plugins: [onlyOwn],
  });
  const [code, map] = [".js", ".map"].map((ending) => outputFiles.find(({ path }) => path.endsWith(ending))!.text);
  return new Program(code, JSON.parse(map));
}
