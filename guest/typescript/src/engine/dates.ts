// `Intl.DateTimeFormat`, and the methods `toLocale…String` of a Date. The build adds this file only if the sources name them.

import { setDateFormats } from "./intl/format.js";
import { define } from "./refusals.js";

setDateFormats(define, Intl);
