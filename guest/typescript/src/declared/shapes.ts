// The shapes of requests and replies: as authors declare them with `v`, and as the build infers them from types.

export interface ScalarShape {
  kind: "scalar";
  /** Its name in protobuf. */
  type: string;
  /** The type that it was inferred from, if other types of protobuf can carry that too. */
  inferred?: "number" | "bigint" | "number | bigint";
}

export interface EnumShape {
  kind: "enum";
  name: string;
  values: Record<string, number>;
}

export interface MessageShape {
  kind: "message";
  /** Without one, the build chooses it. */
  name?: string;
  fields: Map<string, Shape>;
}

export type Label = "optional" | "repeated" | "map";
export type Single = ScalarShape | EnumShape | MessageShape;
export type Shape = Single | { kind: Label; of: Shape };

/** What `command` and `query` know of a method. A reply that is not declared is inferred. */
export type Declaration = { isQuery: boolean; isLinearizable?: boolean } & ({ input: "route" } | DeclaredMessages);

interface DeclaredMessages {
  input: MessageShape;
  reply?: MessageShape;
  /** Whether the method is a subscription, which has neither of the other two flags. */
  isStream: boolean;
  streamsRequests?: boolean;
  streamsReplies?: boolean;
}

/** In a derived .proto file, begins the comment after a field whose name in the module is not in camelCase. */
export const KEY_MARK = " telegraft:key ";
