// Asks TypeScript's compiler about a module's functions. It checks only what it is asked about.

import { relative, resolve } from "node:path";

import { SyntaxKind, type NewExpression, type Node } from "typescript/ast";
import { SymbolFlags, type Project, type Symbol, type Type } from "typescript/sync";

import type { MessageShape } from "../../declared/shapes.js";
import { Mistake, Mistakes, together } from "../mistake.js";
import { shown } from "../typecheck.js";
import { Inference } from "./infer.js";

/** The functions that the sources give to `new Module`, as they are now. */
export class Functions {
  #project: Project;
  #inference: Inference;
  #files: string[];
  #properties = new Map<string, Symbol>();

  /** `files` are the author's sources. */
  constructor(project: Project, files: string[]) {
    this.#project = project;
    this.#inference = new Inference(this.#project.checker);
    this.#files = files.map((file) => resolve(file)).filter((file) => this.#project.program.getSourceFile(file));
    this.#files.forEach((file) => this.#search(this.#project.program.getSourceFile(file)!));
  }

  #search(node: Node): void {
    const { checker } = this.#project;
    const made = node.kind === SyntaxKind.NewExpression ? (node as NewExpression) : undefined;
    if (made?.arguments?.length === 1 && checker.getTypeAtLocation(made.expression).getSymbol()?.name === "Module") {
      const definition = checker.getTypeAtLocation(made.arguments[0]);
      const all = ["commands", "internal", "queries"].flatMap((group) => checker.getTypeOfPropertyOfType(definition, group)?.getProperties() ?? []);
      all.forEach((property) => this.#properties.set(property.name, property));
    }
    node.forEachChild((child) => this.#search(child));
  }

  /** The variable that has a function, or else its property. */
  #origin(key: string): Symbol | undefined {
    const { checker } = this.#project;
    const property = this.#properties.get(key);
    const node = property?.valueDeclaration?.resolve(this.#project);
    const symbol = node?.kind === SyntaxKind.ShorthandPropertyAssignment ? checker.getShorthandAssignmentValueSymbol(node) : property;
    return symbol && symbol.flags & SymbolFlags.Alias ? checker.getAliasedSymbol(symbol) : symbol;
  }

  comment(key: string): string | undefined {
    return this.#origin(key)?.getDocumentationComment(this.#project.checker);
  }

  /** A mistake in a function, with its file and line. */
  mistake(key: string, text: string): Mistake {
    const node = this.#origin(key)?.valueDeclaration?.resolve(this.#project);
    const file = node?.getSourceFile();
    const place = file ? `${relative(".", file.fileName)}:${file.text.slice(0, node!.getStart()).split("\n").length}: ` : "";
    return new Mistake(`${place}${key} ${text}`);
  }

  has(key: string): boolean {
    return this.#properties.has(key);
  }

  /** Undefined if the compiler does not know the function. */
  returnType(key: string): Type | undefined {
    const property = this.#properties.get(key);
    return property && this.#project.checker.getTypeOfSymbol(property).getCallSignatures()[0]?.getReturnType();
  }

  /** The type errors of the sources. One leaves a value without a type, from which no reply can be inferred. */
  typeErrors(): string {
    return shown(this.#project.program.getSemanticDiagnostics(this.#files));
  }

  /** Undefined if the function returns nothing. */
  reply(key: string): MessageShape | undefined {
    const returned = this.returnType(key);
    if (!returned) {
      throw this.mistake(key, "has no known type: list it by its name in `new Module({ … })`, and use no `module` in what it returns");
    }
    const mistakes = new Mistakes();
    const reply = mistakes.attempt(() => this.#inference.reply(returned));
    if (mistakes.messages.length > 0) {
      throw together(mistakes.messages.map((message) => this.mistake(key, message).message));
    }
    return reply;
  }
}
