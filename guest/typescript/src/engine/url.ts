// `URL` and `URLSearchParams`. They are large, so the build adds this file only if the sources name them.
// whatwg-url stays at 14: from 16 on, it needs decoders that the engine lacks, and projects of 0.5.0 have locked 14.

import { URL, URLSearchParams } from "whatwg-url";

Object.assign(globalThis, { URL, URLSearchParams });
