// The whole shop: `telegraft dev` with access control, the provider, and two customers in Chromium, who reach only nginx.
// The tests continue each other. CHROMIUM names the browser, and SCREENSHOTS a folder for pictures of the page.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { cpSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { createInterface } from "node:readline";
import { after, before, test } from "node:test";

import { chromium, type Browser, type Page } from "playwright-core";

import { startInternet } from "../../../tests/browser/internet.js";

const { CHROMIUM = "/usr/bin/chromium", SCREENSHOTS, BASE_PORT = "7800" } = process.env;
const HOSTS = [0, 10, 20].map((offset) => `127.0.0.1:${Number(BASE_PORT) + offset}`);
const PATIENCE = { timeout: 300_000 };

// A test edits the project's file, so this is a copy. It shares the modules and the packages.
const project = mkdtempSync(join(tmpdir(), "telegraft-shop-"));
for (const name of ["telegraft.toml", "tsconfig.json", "page"]) cpSync(name, join(project, name), { recursive: true });
for (const name of ["venue", "loyalty", "node_modules"]) symlinkSync(resolve(name), join(project, name));
const stdio: ["ignore", "pipe", "inherit"] = ["ignore", "pipe", "inherit"];
const env = { ...process.env, TELEGRAFT_ACCESS_REQUIRED: "true" };
const shop = spawn("telegraft", ["dev", "--base-port", BASE_PORT], { cwd: project, stdio, env });
const provider = spawn(process.execPath, ["provider.ts", BASE_PORT], { stdio });
const closed = once(shop, "close");
const output = createInterface(shop.stdout);
const lines: string[] = [];
output.on("line", (line) => lines.push(line));
createInterface(provider.stdout).on("line", (line) => output.emit("line", line));

/** Waits until the shop has printed such a line, and returns the pattern's group. */
async function printed(pattern: RegExp): Promise<string> {
  for (;;) {
    const found = pattern.exec(lines.join("\n"));
    if (found) return found[1];
    await Promise.race([once(output, "line"), closed.then(() => assert.fail(`the shop ended:\n${lines.join("\n")}`))]);
  }
}

async function telegraft(command: string) {
  execFileSync("sh", [
    "-c",
    `${await printed(/(export TELEGRAFT_TOKEN.*)/)}; telegraft ${command} --host 127.0.0.1:${BASE_PORT} --timeout 60s`,
  ]);
}

const pageErrors: Error[] = [];
let browser: Browser | undefined;
let internet: Awaited<ReturnType<typeof startInternet>>;
let ada: Page;
let grace: Page;

before(async () => {
  await printed(/(up to date at)/);
  // All tabs are at the first host until it is killed.
  const servers = HOSTS.map((host, place) => (place ? `${host} backup` : host));
  const port = Number(BASE_PORT) + 50;
  internet = await startInternet({ telegraft: "telegraft", domain: "shop.localhost", port, servers });
  browser = await chromium.launch({ executablePath: CHROMIUM, args: internet.chromiumArgs });
  [ada, grace] = [await browser.newPage(), await browser.newPage()];
  for (const page of [ada, grace]) {
    page.setDefaultTimeout(60_000);
    page.on("pageerror", (error) => pageErrors.push(error));
  }
  // Grace has 750 kbit/s.
  await Promise.all([ada.goto(internet.url), grace.goto(`${internet.slowUrl}?customer=grace`)]);
}, PATIENCE);

after(async () => {
  await browser?.close();
  await internet?.close();
  provider.kill();
  shop.kill("SIGINT");
  assert.deepEqual([await closed, pageErrors], [[0, null], []]);
  rmSync(project, { recursive: true });
});

const seat = (page: Page, name: string) => page.getByRole("button", { name, exact: true });
const sees = (page: Page, text: string) => page.getByText(text, { exact: true }).waitFor();

async function buy(page: Page, id: string, card: string, points: number, guest = "Ada") {
  await seat(page, `${id}, free`).click();
  await sees(page, `${id}: held`);
  await page.getByLabel("Name on the ticket").fill(guest);
  await page.getByLabel("Points to use").fill(`${points}`);
  await page.getByLabel("Card").selectOption(card);
  await page.getByRole("button", { name: "Buy" }).click();
}

test("a seat that one customer buys is sold for the other, and a name stays text", async () => {
  await buy(ada, "C5", "good", 300, "<b>Ada</b>");
  await sees(ada, "C5: ticket for <b>Ada</b>, $42.00 and 300 points");
  await sees(ada, "410 points");
  await seat(grace, "C5, sold").waitFor();
  await sees(grace, "500 points");
});

test("a declined card frees the seat, and the points come back", async () => {
  await buy(ada, "C6", "declined", 410);
  await sees(ada, "C6: the card was declined");
  await seat(grace, "C6, free").waitFor();
  // This needs all the points that the first order has taken.
  await buy(ada, "C7", "flaky", 410);
  await sees(ada, "C7: ticket for Ada, $40.90 and 410 points");
  await sees(ada, "204 points");
});

test("a charge without a response is refunded, and no repetition is charged", PATIENCE, async () => {
  await buy(grace, "D2", "silent", 100, "Grace");
  await sees(grace, "D2: the payment did not go through");
  await sees(grace, "500 points");
  await printed(/provider: (refunded)/);
  assert.deepEqual(
    lines.flatMap((line) => /^provider: (\w+ \d+)/.exec(line)?.[1] ?? []),
    ["charged 4200", "declined 4090", "charged 4090", "charged 4400", "refunded 4400"],
  );
});

test("a hold shows on both pages, and so does its expiry", async () => {
  await seat(grace, "E8, free").click();
  await seat(ada, "E8, held").waitFor();
  await seat(ada, "B3, free").click();
  await seat(grace, "B3, held").waitFor();
  if (SCREENSHOTS) {
    await ada.screenshot({ path: join(SCREENSHOTS, "shop.png") });
    await grace.emulateMedia({ colorScheme: "dark" });
    await grace.setViewportSize({ width: 390, height: 800 });
    await grace.screenshot({ path: join(SCREENSHOTS, "shop-narrow.png"), fullPage: true });
  }
  await telegraft("setting set hold_seconds=1 --machine venue/opera");
  await seat(grace, "F1, free").click();
  await sees(grace, "F1: the hold expired");
  await seat(ada, "E8, free").waitFor();
  await seat(ada, "F1, free").waitFor();
});

test("another venue has its own seats and price, and shares the points", async () => {
  await ada.getByLabel("Venue").selectOption("club");
  await sees(ada, "free, $18.00");
  await buy(ada, "C5", "good", 204);
  await sees(ada, "79 points");
});

/** Ada has the even ones, and Grace the odd ones. */
const tabs: Page[] = [];

async function hold(place: number, id: string) {
  await seat(tabs[place], `${id}, free`).click();
  for (const [at, tab] of tabs.entries()) await seat(tab, `${id}, ${(at - place) % 2 ? "held" : "yours"}`).waitFor();
}

test("ten tabs of one browser are live, and block no write", PATIENCE, async () => {
  await Promise.all([ada.close(), grace.close()]);
  await telegraft("setting set hold_seconds=3600 --machine venue/club");
  // Only the tabs of one context share the browser's six connections to a host.
  const context = await browser!.newContext();
  context.setDefaultTimeout(60_000);
  context.on("weberror", (failure) => pageErrors.push(failure.error()));
  while (tabs.length < 10) {
    const tab = await context.newPage();
    await tab.goto(`${internet.url}?venue=club&customer=${tabs.length % 2 ? "grace" : "ada"}`);
    await seat(tab, `C5, ${tabs.length % 2 ? "sold" : "yours"}`).waitFor();
    tab.on("load", () => pageErrors.push(new Error("a tab was loaded again")));
    tabs.push(tab);
  }
  await hold(9, "A1");
});

test("they stay open through a deployment", PATIENCE, async () => {
  const file = join(project, "telegraft.toml");
  writeFileSync(file, readFileSync(file, "utf8").replace("price_cents = 1800", "price_cents = 2100"));
  await printed(/shop is up to date[^]*(shop is up to date)/);
  for (const tab of tabs) await sees(tab, "free, $21.00");
});

test("they catch up after a restart of nginx", PATIENCE, async () => {
  await internet.restartNginx(() => telegraft("setting set price_cents=2200 --machine venue/club"));
  for (const tab of tabs) await sees(tab, "free, $22.00");
});

test("they go on when their host, the leader, is killed", PATIENCE, async () => {
  // A transfer fails if the host does not take over in time.
  const transfer = () => telegraft("cluster transfer-leader --to 1 --machine venue/club");
  await transfer().catch(transfer).catch(transfer);
  process.kill(Number(await printed(/(\d+) +host-1\/host.log/)), "SIGKILL");
  await hold(0, "A2");
  await hold(9, "A3");
  await seat(tabs[0], "A1, free").waitFor();
});

test("after a change of the customer, a tab shows and does nothing as the earlier one", PATIENCE, async () => {
  const [tab] = tabs;
  await tab.getByLabel("Name on the ticket").fill("Ada");
  await tab.getByLabel("Customer").selectOption("grace");
  assert.doesNotMatch(await tab.innerText("body"), /ticket for Ada|79 points|A2: held|Seat A2/);
  await sees(tab, "500 points");
  assert.equal(await tab.getByLabel("Name on the ticket").inputValue(), "");
  await seat(tab, "A4, free").click();
  await seat(tabs[1], "A4, yours").waitFor();
  await seat(tabs[2], "A4, held").waitFor();
});
