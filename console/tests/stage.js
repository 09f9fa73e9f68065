// A real cluster, a real browser, and the checks that every page must pass. `make test-console` names the binary, the
// modules' folder and the browser in the environment; docs/internals/hacking.md has the other variables.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

import axe from "axe-core";
import { chromium } from "playwright-core";

import { TELEGRAFT_BIN, startHosts, stop } from "../../tests/browser/hosts.js";

const { MODULES, CHROMIUM, SCREENSHOTS, FROM_DIST, BASE_PORT = "7700" } = process.env;
const PATIENCE_MS = 60_000;
const [WIDE, NARROW] = [
  { width: 1360, height: 860 },
  { width: 390, height: 800 },
];

export const ADMIN = "the-admin-token-of-the-console-tests";
export const modulePath = (name) => join(MODULES, `${name}.wasm`);

/** Repeats a check until it passes. */
export async function until(check) {
  for (const deadline = Date.now() + PATIENCE_MS; ; await sleep(200)) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

export class Stage {
  folder = mkdtempSync(join(tmpdir(), "telegraft-console-"));
  /** What no page may do: throw, violate its policy, or request something outside the cluster. */
  offenses = [];
  /** What pages have called on their sockets, as ADDRESS/SERVICE/METHOD. */
  called = new Set();

  /** Starts hosts with the chat on `main`, unless that is to be `empty`. In the browser, `name` leads to loopback. */
  async start({ hosts, closed, empty, name }) {
    const tokenFile = join(this.folder, "admin.token");
    writeFileSync(tokenFile, ADMIN);
    const access = `access = { required = ${!!closed}, admin_token_file = "${tokenFile}" }`;
    const web = name ? `\nweb.allowed_names = ["${name}"]` : "";
    this.hosts = startHosts(this.folder, hosts, Number(BASE_PORT), access + web);
    const flags = ["--json", "--host", this.hosts[0].client, "--token-file", tokenFile];
    const run = (...words) => promisify(execFile)(TELEGRAFT_BIN, [...words, ...flags]);
    /** Runs the command line as the admin. */
    this.run = run;
    await until(() => run("cluster", "init"));
    await this.untilAllVote();
    if (!empty) {
      const { digest } = JSON.parse((await until(() => run("module", "upload", modulePath("chat")))).stdout);
      await until(() => run("module", "activate", digest));
    }
    this.browser = await chromium.launch({
      executablePath: CHROMIUM,
      args: [
        "--disable-background-networking",
        "--no-proxy-server",
        ...(name ? [`--host-resolver-rules=MAP ${name} 127.0.0.1`] : []),
      ],
    });
  }

  async stop() {
    await this.browser?.close();
    for (const host of this.hosts) await stop(host.process, "SIGKILL");
    rmSync(this.folder, { recursive: true });
    assert.deepEqual(this.offenses, []);
  }

  async call(method, request = {}, host = this.hosts[0]) {
    const headers = { "content-type": "application/json", authorization: `Bearer ${ADMIN}` };
    const response = await fetch(`http://${host.client}/${method}`, {
      method: "POST",
      headers,
      body: JSON.stringify(request),
    });
    const reply = await response.json();
    assert.ok(response.ok, `${method}: ${reply.message}`);
    return reply;
  }

  untilAllVote() {
    const votes = async () => (await this.call("telegraft.v1.Cluster/Hosts")).hosts.map((host) => host.votes);
    return until(async () =>
      assert.deepEqual(
        await votes(),
        this.hosts.map(() => 2),
      ),
    );
  }

  /** Opens a page as a new person, or as another tab of a context. */
  async open(host, path, context = this.browser) {
    const page = await context.newPage();
    await page.setViewportSize(WIDE);
    page.setDefaultTimeout(PATIENCE_MS);
    page.on("pageerror", (error) => this.offenses.push(error.stack));
    page.on(
      "console",
      (message) => /Content.Security.Policy/.test(message.text()) && this.offenses.push(message.text()),
    );
    for (const kind of ["request", "websocket"])
      page.on(kind, (request) => {
        if (![host, ...this.hosts].some(({ client }) => request.url().includes(`//${client}/`)))
          this.offenses.push(request.url());
      });
    page.on("websocket", (socket) =>
      socket.on("framesent", ({ payload }) => {
        const [path] = /\/[\w.]+\.v1\.\w+\/\w+/.exec(payload) ?? [];
        if (path) this.called.add(new URL(socket.url()).host + path);
      }),
    );
    const dist = (url) => fileURLToPath(new URL(`../dist/${url.split("/").pop()}`, import.meta.url));
    if (FROM_DIST) await page.route("**/ui/console.*", (route) => route.fulfill({ path: dist(route.request().url()) }));
    await page.goto(`http://${host.client}${path}`);
    return page;
  }
}

export const button = (within, name) => within.getByRole("button", { name, exact: true });
export const card = (page, name) => page.getByRole("region", { name, exact: true });
export const row = (within, text) => within.locator("tbody tr", { hasText: text });
export const seen = (within, text) => within.getByText(text).first().waitFor();
export const visit = (page, name) => page.getByRole("navigation").getByRole("link", { name, exact: true }).click();

export async function signIn(page, token) {
  await page.getByLabel("Token").fill(token);
  await page.keyboard.press("Enter");
}

/** Confirms the open dialog, and waits until its action has succeeded. */
export async function confirm(page, verb) {
  await button(page.getByRole("dialog"), verb).click();
  await page.getByRole("dialog").waitFor({ state: "hidden" });
}

/** Checks a page with axe in both themes, and that it fits a narrow screen. */
export async function inspect(page, name) {
  const picture = (look) =>
    SCREENSHOTS && page.screenshot({ path: join(SCREENSHOTS, `${name}-${look}.png`), fullPage: look !== "narrow" });
  if (!(await page.evaluate("'axe' in window"))) await page.evaluate(axe.source);
  await page.evaluate("scrollTo(0, 0)");
  for (const colorScheme of ["dark", "light"]) {
    await page.emulateMedia({ colorScheme });
    await picture(colorScheme);
    const { violations } = await page.evaluate("axe.run({ resultTypes: ['violations'] })");
    const serious = violations.filter(({ impact }) => ["serious", "critical"].includes(impact));
    assert.deepEqual(
      serious.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`),
      [],
      `${name}, ${colorScheme}`,
    );
  }
  await page.setViewportSize(NARROW);
  await picture("narrow");
  assert.ok(
    await page.evaluate("document.documentElement.scrollWidth <= innerWidth"),
    `${name} is too wide for a narrow screen`,
  );
  await page.setViewportSize(WIDE);
}
