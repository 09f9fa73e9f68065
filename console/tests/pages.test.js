// All pages, on three hosts that require tokens. The tests are steps of one visit, and the last one kills a host.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { after, before, test } from "node:test";

import { ADMIN, Stage, button, card, confirm, inspect, modulePath, row, seen, signIn, until, visit } from "./stage.js";

const stage = new Stage();
const chat = (method, request) => stage.call(`chat.v1.Chat/${method}`, request);
let page, userId, chatId;

before(async () => {
  await stage.start({ hosts: 3, closed: true });
  ({ userId } = await chat("CreateUser", { name: "grace" }));
  ({ chatId } = await chat("CreateChat", { creatorId: userId, title: "Compilers" }));
  for (const content of ["Good morning", 'She said "ship it", twice', "=1+1", "<img src=x>"])
    await chat("SendMessage", { userId, chatId, content });
  page = await stage.open(stage.hosts[0], "/ui");
});

after(() => stage.stop());

test("a wrong token is refused, and the right one shows the cluster", async () => {
  await signIn(page, "not-a-token-of-this-cluster");
  await seen(page.getByRole("alert"), "Unauthenticated");
  await inspect(page, "sign-in");
  await signIn(page, ADMIN);
  await seen(page, "3 of 3");
  await row(card(page, "Hosts"), "leader").waitFor();
  await seen(page.locator(".tiles"), "1 host");
  await seen(row(card(page, "Background work"), "call_senders"), "each host");
  await page.getByRole("img", { name: "All links are up" }).waitFor();
});

test("a drain is shown until the host resumes", async () => {
  await button(row(card(page, "Hosts"), "Host 3"), "Drain").click();
  await confirm(page, "Drain");
  await seen(page.getByRole("log"), "Host 3 is drained");
  await inspect(page, "cluster");
  await button(row(card(page, "Hosts"), "Host 3"), "Resume").click();
  await confirm(page, "Resume");
  await stage.untilAllVote();
});

test("a machine is created with the keyboard, gets a limit, and is dropped", async () => {
  await visit(page, "Machines");
  await button(page, "Create a machine").press("Enter");
  await page.getByRole("dialog").waitFor();
  await page.keyboard.type("shop/eu");
  await page.getByLabel("Take the module").fill("main");
  await inspect(page, "dialog");
  await page.keyboard.press("Enter");
  await seen(row(page, "shop/eu"), /chat \d/);
  await inspect(page, "machines");
  await page.getByRole("link", { name: "shop/eu" }).click();
  await button(page, "Change: Rows of a result").click();
  await page.getByRole("spinbutton").fill("1234");
  await confirm(page, "Set the limit");
  await seen(row(page, "Rows of a result"), "1,234");
  await inspect(page, "machine");
  await visit(page, "Machines");
  await button(page, "Drop shop/eu").click();
  await page.getByLabel("Type its name").fill("shop");
  await button(page, "Drop permanently").click();
  await seen(page.getByRole("alert"), "The name is shop/eu");
  await page.getByLabel("Type its name").fill("shop/eu");
  await confirm(page, "Drop permanently");
  await row(page, "shop/eu").waitFor({ state: "hidden" });
  await seen(page.getByRole("navigation"), "main");
});

test("a module is tried, uploaded, activated and rolled back", async () => {
  await visit(page, "Modules");
  const choose = (name, buffer) =>
    page.locator("input[type=file]").setInputFiles({ name, buffer, mimeType: "application/wasm" });
  await choose("notes.wasm", Buffer.from("no module"));
  await card(page, "Dry run").getByRole("alert").waitFor();
  await choose("kv.wasm", readFileSync(modulePath("kv")));
  await seen(page, "SendMessage · removed");
  await button(page, "Rehearse").click();
  await seen(card(page, "Rehearsal"), "Different answers: 6 of 6 writes");
  await page.getByText("chat.v1.Chat/CreateUser").click();
  await seen(page, '{"name":"grace"}');
  await inspect(page, "modules");

  // The same module with a custom section, which makes it longer than one message of the upload.
  const section = Buffer.concat([Buffer.from([0, 0x80, 0x80, 0x20, 1, 120]), Buffer.alloc((1 << 19) - 2)]);
  await choose("chat.wasm", Buffer.concat([readFileSync(modulePath("chat")), section]));
  await seen(page, "The activation would succeed");
  await button(page, "Upload").click();
  await button(card(page, "chat.wasm"), "Activate").click();
  assert.equal(
    await page.getByRole("progressbar", { name: "Upload", includeHidden: true }).evaluate((bar) => bar.value),
    1,
  );
  await confirm(page, "Activate");
  await button(card(page, "Uploaded modules").locator("tbody tr").first(), "Roll back").click();
  await confirm(page, "Roll back");
  await row(card(page, "History"), "rolled back").waitFor();
  await seen(card(page, "Uploaded modules").locator("tbody tr").last(), "active");
  // No module was active before this one.
  await button(card(page, "Uploaded modules"), "Roll back").waitFor({ state: "detached" });
});

let indexOfCall;

test("a form made from the descriptors calls a write, a read, a live read and a stream", async () => {
  await visit(page, "Call");
  const choose = (name) => card(page, "Methods").getByRole("button", { name }).click();
  await choose("Subscribe");
  await page.getByLabel("user_id").fill(userId);
  await button(page, "Subscribe").click();
  await seen(page, "None yet");
  await chat("SendMessage", { userId, chatId, content: "for the subscriber" });
  await row(page, "for the subscriber").waitFor();
  await choose("SetRules");
  await page.getByLabel("user_id").fill(userId);
  await page.getByLabel("chat_id").fill(chatId);
  await button(page, "Set rules").click();
  await page.getByLabel("is_public").selectOption("true");
  await button(page, "Send the write").click();
  await seen(card(page, "Reply"), '"changed": true');
  await inspect(page, "call");
  await choose("CreateUser");
  await page.getByLabel("name").fill("edsger");
  await button(page, "Send the write").click();
  indexOfCall = Number((await page.getByText("Applied at index").textContent()).match(/index (\d+)/)[1]);
  await button(page, "Send the write").click();
  await seen(page.getByRole("alert"), "Already exists");
  await page.getByRole("link", { name: "Explain entry" }).waitFor();
  await choose("GetChats");
  await button(page, "JSON").click();
  await page.getByRole("textbox").fill(JSON.stringify({ userId }));
  await button(page, "Send the read").click();
  await seen(card(page, "Reply"), '"isPublic": true');
  await page.getByLabel("Live").check();
  await button(page, "Send the read").click();
  await seen(card(page, "Reply"), "Live, since index");
  await chat("SetRules", { userId, chatId, rules: { isPublic: true, rateMessages: 77, rateWindowUs: 1 } });
  await seen(card(page, "Reply"), '"rateMessages": 77');
});

test("SQL reads the newest state and an earlier one, and its result is a CSV file", async () => {
  await visit(page, "Data");
  await button(page, "users").click();
  await row(page, "edsger").waitFor();
  await inspect(page, "data");
  await page.getByLabel("At index").fill(String(indexOfCall - 1));
  await button(page, "Run").click();
  await seen(page, `1 row at index ${indexOfCall - 1}`);
  await page.getByLabel("At index").fill("");
  await page.getByLabel("Statement").fill("DELETE FROM users");
  await page.keyboard.press("Control+Enter");
  await page.getByRole("alert").waitFor();
  await page
    .getByLabel("Statement")
    .fill(`SELECT 'a "b", c' AS text, '=1+1' AS formula, NULL AS absent, -9007199254740993 AS large, x'00ff' AS blob`);
  await page.keyboard.press("Control+Enter");
  const [download] = await Promise.all([page.waitForEvent("download"), button(page, "Download CSV").click()]);
  const expected = `"text","formula","absent","large","blob"\n"a ""b"", c","'=1+1",,-9007199254740993,x'00ff'\n`;
  assert.equal(readFileSync(await download.path(), "utf8"), expected);
});

test("a table is paged and filtered, and a row is edited unless it has changed", async () => {
  await stage.run("machine", "create", "rows", "--module", modulePath("chat"));
  const sql = async (...words) => JSON.parse((await stage.run("sql", ...words, "--machine", "rows")).stdout);
  const call = (name) => stage.run("call", "CreateUser", JSON.stringify({ name }), "--machine", "rows");
  await call("first");
  await sql(
    "--write",
    `WITH RECURSIVE n(i) AS (SELECT 100 UNION ALL SELECT i + 1 FROM n WHERE i < 219)
    INSERT INTO users (id, name) SELECT CAST(i AS BLOB), 'user''s ' || i FROM n`,
  );
  const own = await stage.open(stage.hosts[0], "/ui/data?machine=rows");
  await signIn(own, ADMIN);
  await button(own, "users").click();
  await button(own, "Next").click();
  await seen(own, "21 rows");
  await own.getByLabel("Column").selectOption("name");
  await own.getByLabel("Value").fill("R'S 217");
  await button(own, "Filter").click();
  await seen(own, "1 row at");
  const [dialog, name] = [own.getByRole("dialog"), `x', name = "y" --`];
  await button(own, "Edit").click();
  await dialog.getByLabel("name").fill("lost");
  await inspect(own, "edit");
  await sql("--write", "UPDATE users SET name = name || '!' WHERE name LIKE '% 217'");
  await button(dialog, "Save").click();
  await seen(dialog, "Nothing was changed");
  await button(dialog, "Cancel").click();
  await button(row(own, "217!"), "Edit").click();
  await dialog.getByLabel("name").fill(name);
  await confirm(own, "Save");
  assert.deepEqual((await sql("SELECT name FROM users WHERE name GLOB 'x*'")).rows, [{ name }]);
  await own.close();
  await stage.run("machine", "drop", "rows", "--yes");
});

test("entries and events are decoded, and new ones appear", async () => {
  await visit(page, "Log");
  await row(page, '"content":"<img src=x>"').waitFor();
  await chat("SendMessage", { userId, chatId, content: "a new entry" });
  await row(page, '"content":"a new entry"').locator("summary").click();
  await inspect(page, "log");
  await page.getByLabel("Go to index").fill(String(indexOfCall));
  await page.keyboard.press("Enter");
  await seen(page.locator("tbody tr").first(), '{"name":"edsger"}');
  await stage.call("telegraft.v1.Events/Configure", { addTables: ["users"] });
  await visit(page, "Events");
  await row(page, '"content":"a new entry"').waitFor();
  await chat("CreateUser", { name: "barbara" });
  await seen(row(page, "changes/users"), '"name":"barbara"');
  await inspect(page, "events");
  await page.getByLabel("Topic prefix").fill("changes/");
  await page.keyboard.press("Enter");
  await until(async () => assert.equal(await page.locator("tbody tr").count(), 1));
});

test("the log shows how writes have ended and explains them, and only a chat has one in its menu", async () => {
  await stage.run("machine", "create", "lab", "--module", modulePath("beacon"));
  const send = (method, steps) => stage.run("call", method, JSON.stringify({ steps }), "--machine", "lab");
  await send("Run", [{ follow: { key: "a", other: "b" } }, { log: "linked <img src=x>" }]);
  const doomed = [{ sql: "SELEC 1" }, { send: { key: "a", text: "hi" } }, { setAlarm: { name: "bell", inUs: 1e9 } }];
  await assert.rejects(send("Run", [...doomed, { log: "two\nlines" }, { trapIf: "SELECT * FROM links" }]));
  await send("Try", [{ log: "from a read" }]);
  await page.getByRole("navigation").getByRole("link", { name: "Chat" }).waitFor();
  const own = await stage.open(stage.hosts[0], "/ui/log?machine=lab");
  await signIn(own, ADMIN);
  await seen(row(own, '"follow"'), /^OK$/);
  assert.match(await row(own, '"follow"').textContent(), /OK[\d,.]+ [mµ]?s/);
  await seen(own, "linked <img src=x>");
  await seen(row(own, "the module trapped"), "two lines");
  const lines = card(own, "The module's log on this host");
  await seen(lines, "from a read");
  await lines.getByLabel("Contains").fill("LINKED <");
  await until(async () =>
    assert.match((await row(lines, "").allTextContents()).join("|"), /^[^|]*linked <img src=x>$/),
  );
  await button(lines, "error").click();
  await seen(lines, "None of the newest");
  // The requests are decoded, so the module is known.
  assert.equal(await own.getByRole("navigation").getByRole("link", { name: "Chat" }).count(), 0);
  await inspect(own, "log-outcomes");

  await row(own, "Aborted").getByRole("link", { name: "Explain" }).click();
  await seen(card(own, "SQL"), "syntax error");
  await own.reload();
  await seen(own.getByRole("group", { name: "First rows of statement 2" }), /^b$/);
  await seen(card(own, "Events and alarms"), '"text":"hi"');
  await seen(card(own, "Events and alarms"), "Undone with the entry");
  await seen(own, "can explain the entries 1 to");
  await inspect(own, "explain");
  await own.getByRole("link", { name: "Back to the log" }).click();
  await row(own, '"follow"').getByRole("link", { name: "Explain" }).click();
  await seen(card(own, "SQL"), "?1 = 'a', ?2 = 'b'");
  await seen(card(own, "Reply"), '"index"');
  await own.close();
  await stage.run("machine", "drop", "lab", "--yes");
});

test("an alarm is listed and removed", async () => {
  await chat("SetReminder", { userId, content: "Water the plants", inUs: 7200e6 });
  await visit(page, "Alarms");
  await row(page, "in 2 h").waitFor();
  await inspect(page, "alarms");
  await button(row(page, "in 2 h"), "Remove").click();
  await confirm(page, "Remove");
  await seen(page, "No alarms");
});

test("the calls of a restored machine are released, retried and canceled", async (t) => {
  let status = 503;
  const server = createServer((_, response) => response.writeHead(status, { "retry-after": "3600" }).end("<b>paid"));
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const [url, backup] = [`http://127.0.0.1:${server.address().port}`, `${stage.folder}/till.tar`];
  await stage.run("machine", "create", "till", "--module", modulePath("teller"));
  await stage.run("backup", backup, "--machine", "till");
  await stage.run("restore", backup, "--into", "copy");
  await stage.run("destination", "allow", url, "--machine", "copy");
  for (const path of ["pay", "refund", "ping"])
    await stage.run("call", "Request", JSON.stringify({ url: `${url}/${path}` }), "--machine", "copy");

  const own = await stage.open(stage.hosts[0], "/ui");
  await signIn(own, ADMIN);
  const notice = row(card(own, "Conditions"), "the machine is held");
  await seen(notice, "warning");
  await seen(notice, "Otherwise cancel the calls.");
  await inspect(own, "cluster-held");
  await notice.getByRole("link", { name: "copy" }).click();
  await visit(own, "Outgoing calls");
  await seen(row(own, "/pay"), "held");
  await inspect(own, "outgoing-held");
  await button(own, "Release").click();
  await confirm(own, "Release");
  for (const path of ["/pay", "/refund", "/ping"]) await seen(row(own, path), "the status 503");
  await row(own, "/pay").locator("summary").click();
  await seen(row(own, "/pay"), "idempotency-key: ");
  await inspect(own, "outgoing");
  await button(row(own, "/refund"), "Cancel").click();
  await confirm(own, "End it");
  await row(own, "/refund").waitFor({ state: "hidden" });
  status = 200;
  await button(row(own, "/pay"), "Retry").click();
  await confirm(own, "Retry");
  await row(own, "/pay").waitFor({ state: "hidden" });
  await button(own, "Pending").click();
  await button(own, "Cancel all").click();
  await confirm(own, "End them");
  await seen(own, "No calls");

  await visit(own, "Log");
  await row(own, "of call 1: the status 200").waitFor();
  await inspect(own, "log-results");
  await row(own, "of call 1: the status 200").getByRole("link", { name: "Explain" }).click();
  await seen(card(own, "Request"), "<b>paid");
  await seen(card(own, "Request"), "for call 1, attempt 1");
  await own.close();
  for (const name of ["till", "copy"]) await stage.run("machine", "drop", name, "--yes");
});

test("a rollout stops at a refusal, is resumed, paused and rolled back, and templates are listed", async (t) => {
  await stage.run("machine", "create", "venue/1", "--module", modulePath("kv"));
  for (const name of ["venue/2", "venue/3"]) await stage.run("machine", "create", name, "--from", "venue/1");
  const created = await stage.run("machine", "create", "venue/solo", "--from", "venue/1", "--replicas", "1");
  const [voter] = JSON.parse(created.stdout).machines[0].voters;
  const [ofSolo, other] = [stage.hosts[voter - 1], stage.hosts[voter % 3]];
  const limitModules = (size) =>
    stage.run("machine", "limits", "--machine", "venue/solo", "--set", `module_bytes=${size}`);
  const modules = async () =>
    JSON.parse((await stage.run("machine", "list", "venue/")).stdout).machines.map(({ module }) => module?.name);
  await limitModules("1KiB");

  const own = await stage.open(other, "/ui/rollouts");
  await signIn(own, ADMIN);
  await seen(own, "No rollouts");
  await seen(own, "No templates");
  await stage.run("module", "activate", modulePath("poll"), "--machine", "venue/*", "--detach");
  const rollout = card(own, "Rollout 1");
  const reaches = (state) => rollout.locator(".facts").getByText(state, { exact: true }).waitFor();
  async function press(verb, state) {
    await button(rollout, verb).click();
    await confirm(own, verb);
    await reaches(state);
  }
  await reaches("stopped");
  await row(rollout, "refused").getByRole("link", { name: "venue/solo" }).waitFor();
  await seen(row(rollout, "refused"), "module_bytes");
  await inspect(own, "rollout-stopped");

  // The rollout keeps running while one of its machines does not answer.
  await limitModules("1MiB");
  ofSolo.process.kill("SIGSTOP");
  t.after(() => ofSolo.process.kill("SIGCONT"));
  await until(() => stage.call("telegraft.v1.Templates/Set", { machines: "shop/*", limits: { rows: 4321 } }, other));
  await press("Resume", "running");
  await press("Pause", "paused");
  ofSolo.process.kill("SIGCONT");
  await press("Resume", "done");
  await seen(row(card(own, "The newest first"), "venue/*"), "4 of 4");
  await until(async () => assert.deepEqual(await modules(), Array(4).fill("poll")));
  await seen(row(card(own, "Templates"), "shop/*"), "Rows of a result: 4,321");
  await inspect(own, "rollouts");
  await press("Roll back", "rolled back");
  await until(async () => assert.deepEqual(await modules(), Array(4).fill("kv")));
  await own.close();
  for (const name of ["1", "2", "3", "solo"]) await stage.run("machine", "drop", `venue/${name}`, "--yes");
});

test("plots show the figures of each host", async () => {
  await visit(page, "Metrics");
  await seen(card(page, "Memory"), "MiB");
  await until(async () => {
    await chat("SendMessage", { userId, chatId, content: "for the plots" });
    assert.match(await card(page, "Latency of writes").textContent(), /p99 [\d.]+ [mµ]?s/);
  });
  await inspect(page, "metrics");
  await page.getByLabel("Method").selectOption("chat.v1.Chat/SendMessage");
  await until(async () => {
    await chat("SendMessage", { userId, chatId, content: "for the plots" });
    assert.match(await card(page, "Latency").textContent(), /p99 [\d.]+ [mµ]?s/);
  });
  await page.getByLabel("Method").selectOption("all");
  await button(page, "Host 2").click();
  await until(() => assert.ok(stage.called.has(`${stage.hosts[1].client}/telegraft.v1.Monitor/Samples`)));
  await seen(card(page, "Disk"), "iB");
});

test("the page leaves a host that hangs", async () => {
  const own = await stage.open(stage.hosts[2], "/ui");
  await signIn(own, ADMIN);
  await seen(own, "3 of 3");
  stage.hosts[2].process.kill("SIGSTOP");
  await seen(own.getByRole("banner"), stage.hosts[0].client);
  await seen(own.getByRole("log"), /Host 3 is (down|not reachable)/);
  stage.hosts[2].process.kill("SIGCONT");
  await seen(own.getByRole("log"), "Host 3 is up");
  await own.close();
});

test("two people on different hosts see every message once and in order, while the leader is killed", async () => {
  await visit(page, "Cluster");
  await until(() => stage.call("telegraft.v1.Cluster/TransferLeader", { to: 1 }));
  await seen(row(card(page, "Hosts"), "Host 1"), "leader");
  async function enter(name, host, grants) {
    const { token } = await stage.call("telegraft.v1.Access/CreateToken", { name, grants });
    const own = await stage.open(host, "/ui/chat");
    await signIn(own, token);
    await button(own, "Enter").waitFor();
    if (name === "ada") await inspect(own, "chat-name");
    await button(own, "Enter").click();
    return own;
  }
  const ada = await enter("ada", stage.hosts[0], ["write@main"]);
  // A new chat is private, so only a caller who may act for others finds it.
  const bob = await enter("bob", stage.hosts[1], ["admin@main"]);
  await button(ada, "New chat").click();
  await ada.getByLabel("Title").fill("Release");
  await confirm(ada, "Create");
  await button(bob, "Release join").click();
  await seen(ada, "ada, bob");

  async function say(person, text) {
    await person.getByRole("textbox", { name: "Message" }).fill(text);
    await person.keyboard.press("Enter");
  }
  const ROUNDS = [1, 2, 3, 4, 5, 6];
  for (const round of ROUNDS) {
    await Promise.all([say(ada, `ada ${round}`), say(bob, `bob ${round}`)]);
    if (round === 3) stage.hosts[0].process.kill("SIGKILL");
  }
  for (const person of [ada, bob])
    await Promise.all(["ada 6", "bob 6"].map((text) => seen(person.getByRole("log"), text)));
  const [ofAda, ofBob] = await Promise.all([ada, bob].map((person) => person.locator(".bubble").allTextContents()));
  assert.deepEqual(ofAda, ofBob);
  for (const name of ["ada", "bob"])
    assert.deepEqual(
      ofAda.filter((text) => text.startsWith(name)),
      ROUNDS.map((round) => `${name} ${round}`),
    );

  await button(ada.locator("li", { hasText: "ada 6" }), "Edit").click();
  await ada.getByLabel("Text").fill("My host is gone, and I did not notice.");
  await confirm(ada, "Save");
  await seen(bob, "I did not notice");
  await button(bob.locator("li", { hasText: "bob 5" }), "Delete").click();
  await confirm(bob, "Delete");
  await ada.getByText("bob 5").waitFor({ state: "hidden" });
  await say(ada, "Shall we ship it?");
  await seen(ada, "Read by bob");
  await inspect(ada, "chat");
  await Promise.all([ada.close(), bob.close()]);

  // The console was opened on the killed host too.
  await seen(page.getByRole("banner"), /:\d+[12]0$/);
  await seen(row(card(page, "Hosts"), "Host 1"), "down");
  await seen(row(card(page, "Conditions"), "host_unreachable"), "error");
  await seen(page.locator(".tiles"), "0 hosts");
  await inspect(page, "cluster-conditions");
  await seen(page.getByRole("log"), /Host [23] was elected leader of main/);
  await inspect(page, "cluster-failed");
});
