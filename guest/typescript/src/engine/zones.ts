// The named time zones. They are large, so the build adds this file only if the sources format dates and name the option `timeZone`.

import { ZoneDatabase, useZones } from "./intl/zones.js";

/** `build/bundle.ts` puts the JSON of the table in its place. */
declare const $telegraftZoneTable: string;

const database = new ZoneDatabase(JSON.parse($telegraftZoneTable));
useZones(() => database);
