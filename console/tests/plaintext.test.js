// A console without TLS under a name that is not loopback's. The browser resolves that name to this computer.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { ADMIN, Stage, button, inspect, seen, signIn } from "./stage.js";

const NAME = "console.test";
const stage = new Stage();

before(() => stage.start({ hosts: 1, closed: true, empty: true, name: NAME }));
after(() => stage.stop());

/** Opens the console under the name, and collects all that it sends. */
async function open() {
  const context = await stage.browser.newContext();
  const sent = [];
  context.on("request", (request) => sent.push(JSON.stringify(request.headers())));
  context.on("page", (page) =>
    page.on("websocket", (socket) => socket.on("framesent", ({ payload }) => sent.push(String(payload)))),
  );
  const page = await stage.open({ client: stage.hosts[0].client.replace("127.0.0.1", NAME) }, "/ui", context);
  return { page, hasSentToken: () => sent.some((text) => text.includes(ADMIN)) };
}

test("a token is sent only after the user has allowed that, which lasts for the tab", async () => {
  const { page, hasSentToken } = await open();
  await signIn(page, ADMIN);
  await page.getByRole("alert").or(button(page, "Sign out")).waitFor();
  assert.ok(!hasSentToken());
  await seen(page.getByRole("alert"), "without TLS");
  await inspect(page, "sign-in-without-tls");

  await page.getByLabel("Send it without TLS").check();
  await signIn(page, ADMIN);
  await button(page, "Sign out").waitFor();
  assert.ok(hasSentToken());
  await page.reload();
  await button(page, "Sign out").waitFor();
});

test("a token that the tab has kept without that consent is not sent", async () => {
  const { page, hasSentToken } = await open();
  await page.evaluate((token) => sessionStorage.setItem("token", token), ADMIN);
  await page.reload();
  await page.getByLabel("Token").or(button(page, "Sign out")).waitFor();
  assert.ok(!hasSentToken());
});
