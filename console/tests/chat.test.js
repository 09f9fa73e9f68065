// The chat in ten tabs of one browser, on one host's address without TLS. The tests continue each other.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";

import { Stage, button, card, confirm, inspect, seen, until } from "./stage.js";

const stage = new Stage();
const chat = (method, request) => stage.call(`chat.v1.Chat/${method}`, request, stage.hosts[1]);
const NAMES = Array.from({ length: 10 }, (_, place) => `user${place}`);
const [tabs, plainCalls] = [[], []];
let userId, chatId;

async function say(tab, text) {
  await tab.getByRole("textbox", { name: "Message" }).fill(text);
  await tab.keyboard.press("Enter");
}

const bubbles = (tab) => tab.locator(".bubble").allTextContents();

/** Each tab sends a message. Waits until all tabs show these, once and in the same order. */
async function talk(topic, onHalf) {
  const texts = NAMES.map((name) => `${topic} from ${name}`);
  for (const [place, tab] of tabs.entries()) {
    if (place === tabs.length / 2) onHalf?.();
    await say(tab, texts[place]);
  }
  await until(async () => {
    const [first, ...others] = await Promise.all(tabs.map(bubbles));
    assert.deepEqual(first.filter((text) => text.startsWith(topic)).sort(), texts);
    for (const other of others) assert.deepEqual(other, first);
  });
}

before(async () => {
  await stage.start({ hosts: 3 });
  ({ userId } = await until(() => chat("CreateUser", { name: "grace" })));
  ({ chatId } = await chat("CreateChat", { creatorId: userId, title: "Compilers" }));
  // Only the tabs of one context share the browser's six connections to a host.
  const context = await stage.browser.newContext();
  context.on("request", (request) => request.method() === "POST" && plainCalls.push(request.url()));
  for (const name of NAMES) {
    const tab = await stage.open(stage.hosts[0], "/ui/chat", context);
    await tab.getByLabel("Your name").fill(name);
    await button(tab, "Enter").click();
    await button(tab, "Compilers join").click();
    await seen(tab, "No messages yet");
    tabs.push(tab);
  }
});

after(() => stage.stop());

test("every tab writes, and sees all messages, without a plain call", async () => {
  await talk("hello");
  assert.deepEqual(plainCalls, []);
});

test("search offers to create the index, stays current, and shows snippets as text", async () => {
  const [tab, found] = [tabs[0], card(tabs[0], "Found messages")];
  await chat("SendMessage", { userId, chatId, content: "Meet at the <b>Café</b>" });
  await tab.getByRole("searchbox").fill("cafe");
  await button(tab, "Create the index").click();
  await seen(found, "<b>Café</b>");
  await say(tabs[1], "The cafeteria is closed");
  await seen(found, "is closed");
  assert.deepEqual((await found.locator("mark").allTextContents()).sort(), ["Café", "cafeteria"]);
  await inspect(tab, "chat-search");
  await button(found, "in Compilers").first().click();
  await seen(tab.getByRole("log"), "hello from user9");
});

test("a reminder is announced when it is due", async () => {
  const { userId } = await chat("GetUser", { name: NAMES[2] });
  await Promise.all([
    seen(tabs[2], "Reminder: Water the plants"),
    chat("SetReminder", { userId, content: "Water the plants", inUs: 1000 }),
  ]);
});

test("a removed member gets the rejection instead of the messages, until the member joins again", async () => {
  const [tab, { userId: memberId }] = [tabs[3], await chat("GetUser", { name: NAMES[3] })];
  await chat("RemoveMember", { userId, chatId, memberId });
  await seen(tab.getByRole("alert"), "Permission denied");
  await say(tabs[4], "for members only");
  await seen(tabs[5], "for members only");
  assert.deepEqual(await bubbles(tab), []);
  await chat("JoinChat", { userId: memberId, chatId });
  await seen(tab, "for members only");
});

test("all tabs go on when their host, the leader, is killed", async () => {
  await until(() => stage.call("telegraft.v1.Cluster/TransferLeader", { to: 1 }));
  await talk("failover", () => stage.hosts[0].process.kill("SIGKILL"));
  assert.deepEqual(plainCalls, []);
  await inspect(tabs[0], "chat-ten");
});

test("a member who leaves has no open chat", async () => {
  await button(tabs[9], "Leave").click();
  await confirm(tabs[9], "Leave");
  await seen(tabs[9], "Join a chat, or create one");
});
