// Runs the shop until Ctrl-C: a new cluster, the payment provider, and a server for the page's files.

import { execFileSync, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { parseArgs } from "node:util";

import * as esbuild from "esbuild";

import type { Shop } from "./page/page.js";
import { Provider } from "./provider.js";

const { values: options } = parseArgs({
  options: { hosts: { type: "string", default: "3" }, "base-port": { type: "string", default: "7400" } },
});
const pagePort = Number(options["base-port"]) + 99;
const pageUrl = `http://127.0.0.1:${pagePort}`;

/** What `telegraft dev --json` prints first. */
interface Cluster {
  hosts: { client: string; pid: number }[];
  token_file: string;
}

/** Does what an operator does once. Returns what the page needs to know. */
function setUp(cluster: Cluster, providerUrl: string, apiKey: string): Shop {
  const hosts = cluster.hosts.map(({ client }) => client);
  const admin = ["--host", hosts.join(), "--token-file", cluster.token_file];
  const telegraft = (command: string, input = "") => {
    console.log(`telegraft ${command}`);
    return execFileSync("telegraft", [...command.split(" "), ...admin], { input, encoding: "utf8", stdio: "pipe" });
  };
  const replicas = hosts.length < 3 ? 1 : 3;

  // These hold for every venue, also for those that are created later.
  telegraft(`setting set provider_url=${providerUrl} --machine venue/*`);
  telegraft("setting set price_cents=4500 hold_seconds=60 payment_seconds=30 --machine venue/*");
  telegraft(`destination allow ${providerUrl} --machine venue/*`);
  telegraft(`secret set provider-key --destination ${providerUrl} --machine venue/*`, apiKey);
  telegraft("grant set --from-machine venue/* --role write@loyalty");

  telegraft(`machine create loyalty --module loyalty/loyalty.wasm --replicas ${replicas}`);
  telegraft(`machine create venue/opera --module venue/venue.wasm --replicas ${replicas}`);
  telegraft(`machine create venue/club --from venue/opera --replicas ${replicas}`);
  telegraft("setting set price_cents=1800 --machine venue/club");

  // Two tokens stand in for a login. A real shop gives these roles to the JWTs of its customers.
  telegraft("role set customer");
  const token = (name: string) =>
    telegraft(`token create ${name} --role customer --role write@venue/* --role read@loyalty`).trim();
  return { hosts, venues: ["opera", "club"], tokens: { ada: token("ada"), grace: token("grace") } };
}

async function servePage(shop: Shop) {
  const define = { SHOP: JSON.stringify(shop) };
  const bundle = { bundle: true, format: "esm", sourcemap: true, write: false } as const;
  const page = await esbuild.context({ entryPoints: ["page/page.ts"], outdir: "page", define, ...bundle });
  // A serving esbuild may not notice that this process has ended, and would keep the port.
  process.on("exit", () => void esbuild.stop());
  await page.serve({ servedir: "page", host: "127.0.0.1", port: pagePort });
}

const apiKey = randomBytes(24).toString("hex");
const provider = new Provider(apiKey, (line) => console.log(`provider: ${line}`)).server().listen(0, "127.0.0.1");
await once(provider, "listening");

// The provider forgets its books when it stops, so the cluster's data goes too.
const data = mkdtempSync(join(tmpdir(), "telegraft-shop-"));
const flags = ["--json", "--data", data, "--hosts", options.hosts, "--base-port", options["base-port"]];
const dev = spawn("telegraft", ["dev", ...flags], {
  env: { ...process.env, TELEGRAFT_ACCESS_REQUIRED: "true", TELEGRAFT_WEB_ALLOWED_ORIGINS: pageUrl },
  stdio: ["ignore", "pipe", "inherit"],
});
dev.on("close", (code) => {
  rmSync(data, { recursive: true });
  process.exit(process.exitCode ?? code ?? 1);
});
for (const signal of ["SIGINT", "SIGTERM"]) {
  process.on(signal, () => dev.kill());
}

try {
  for await (const line of createInterface(dev.stdout)) {
    const printed = JSON.parse(line);
    if (printed.hosts) {
      const shop = setUp(printed, `http://127.0.0.1:${(provider.address() as AddressInfo).port}`, apiKey);
      await servePage(shop);
      console.log(`\nThe hosts are the processes ${(printed as Cluster).hosts.map(({ pid }) => pid).join(", ")}.`);
      console.log("For commands in another terminal:");
      console.log(`  export TELEGRAFT_HOST=${shop.hosts} TELEGRAFT_TOKEN=$(cat ${printed.token_file})`);
      console.log(`The shop is open at ${pageUrl}. Stop it with Ctrl-C.\n`);
    } else {
      // A line of a module's log, or a call that it has refused.
      console.log(`${printed.machine}: ${JSON.stringify(printed.text ?? printed.message)}`);
    }
  }
} catch (error) {
  console.error(String(error));
  process.exitCode = 1;
  dev.kill();
}
