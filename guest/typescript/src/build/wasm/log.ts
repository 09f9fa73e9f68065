// The Wasm code of the shortcut `log`. Each call of a module writes a line that names its function.

import { I32, call, i32, load, ne } from "./assembly.js";
import { HOST } from "./imports.js";
import { Tag } from "./layout.js";
import { withUtf8 } from "./text.js";
import { declineIf, item, itemAddress, shortcut, tagAt, tagged } from "./values.js";

export const log = shortcut((given, local) => {
  const start = local(I32);
  const length = local(I32);
  const level = item(given, 0);
  const textAddress = itemAddress(given, 1);
  return [
    declineIf(ne(tagAt(textAddress), i32(Tag.string))),
    withUtf8(load(textAddress), start, length, [call(HOST.log, level, start, length)]),
    tagged(Tag.bool, i32(1)),
  ];
});
