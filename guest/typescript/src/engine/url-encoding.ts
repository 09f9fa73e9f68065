// What whatwg-url takes from its package for the encodings of old web pages. `URL` uses only UTF-8, and that package has 450 KB and
// needs decoders that the engine lacks. So `build/bundle.ts` puts this file in its place.

import { utf8 } from "../utf8.js";

/**
 * Percent-encodes the control characters of a text, all that are not ASCII, and those in `encodedSet`:
 * https://url.spec.whatwg.org/#string-percent-encode-after-encoding
 */
export function percentEncodeAfterEncoding(encoding: string, text: string, encodedSet: string): string {
  if (!/^utf-?8$/i.test(encoding)) {
    throw new RangeError(`the encoding ${encoding} is not available in a module: use UTF-8`);
  }
  let encoded = "";
  for (const byte of utf8(text)) {
    const isKept = byte >= " " && byte <= "~" && !encodedSet.includes(byte);
    encoded += isKept ? byte : `%${byte.charCodeAt(0).toString(16).toUpperCase().padStart(2, "0")}`;
  }
  return encoded;
}
