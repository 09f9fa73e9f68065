// Numbers, sizes and times for people.

type Amount = number | bigint;

export const count = (value: Amount) => value.toLocaleString("en-US");
export const counted = (value: Amount, noun: string) => `${count(value)} ${noun}${Number(value) === 1 ? "" : "s"}`;
export const rounded = (value: number) =>
  value.toLocaleString("en-US", value < 100 ? { maximumSignificantDigits: 3 } : { maximumFractionDigits: 0 });
export const short = (digest: string) => digest.slice(0, 12);
export const named = (module: { name: string; version: string }) => `${module.name} ${module.version}`;
export const sentence = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

/** A text in which UUIDs have only their last digits, which are the random ones. */
export const brief = (text: string) =>
  text.replace(/\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{6}(?=[0-9a-f]{6}\b)/g, "…");

export function bytes(value: Amount) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, Number(value))) / 10));
  return `${rounded(Number(value) / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

const UNITS = [
  ["d", 86_400e6],
  ["h", 3600e6],
  ["min", 60e6],
  ["s", 1e6],
  ["ms", 1e3],
  ["µs", 1],
] as const;

export function duration(us: Amount) {
  const [unit, size] = UNITS.find(([, size]) => us >= size) ?? UNITS[5];
  return `${rounded(size > 1e6 ? Math.round((Number(us) / size) * 10) / 10 : Number(us) / size)} ${unit}`;
}

export const dateOf = (us: Amount) => new Date(Number(us) / 1000);

/** The local time, with the date unless it is today's. */
export function time(us: Amount) {
  if (!us) return "";
  const date = dateOf(us);
  const clock = date.toLocaleTimeString("en-GB");
  return date.toDateString() === new Date().toDateString() ? clock : `${date.toLocaleDateString("sv")} ${clock}`;
}

export const hex = (data: Uint8Array) => Array.from(data, (byte) => byte.toString(16).padStart(2, "0")).join("");

/** Bytes as text if they are text, and otherwise in hexadecimal. */
export function textOrHex(data: Uint8Array) {
  const text = new TextDecoder().decode(data);
  return /[\0-\x08\x0b-\x1f\ufffd]/.test(text) ? `0x${hex(data)}` : text;
}
