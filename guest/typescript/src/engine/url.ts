// `URL` and `URLSearchParams`. They are large, so the build adds this file only if the sources name them.
// `package.json` also accepts whatwg-url 14, which existing projects have locked: `npm ci` would fail for them.

import { URL, URLSearchParams } from "whatwg-url";

Object.assign(globalThis, { URL, URLSearchParams });
