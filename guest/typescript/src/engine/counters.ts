// The statements that `build/instrument.ts` adds to functions and loops, and that call `watch.ts`.

/** These surround the body of a function, and count how deep the calls are. */
export const ENTER = "try{if(++$telegraft.depth>$telegraft.deep)$telegraft.deeper();";
export const LEAVE = "}finally{$telegraft.depth--}";

/** The statement that counts one step of a function or a loop. */
export function stepOf(site: number): string {
  return `if(--$telegraft${site}<0)$telegraft${site}=$telegraft.step(${site});`;
}

const ANY_STEP = /if\(--\$telegraft\d+<0\)\$telegraft\d+=\$telegraft\.step\(\d+\);/g;

/** The source of a function without these statements. */
export function withoutCounters(source: string): string {
  return source.includes("$telegraft") ? source.replace(ANY_STEP, "").replaceAll(ENTER, "").replaceAll(LEAVE, "") : source;
}
