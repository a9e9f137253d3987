// Uses the console as a person would. The tests run in order, in one tab.

import assert from "node:assert/strict";
import { after, afterEach, before, describe, test } from "node:test";
import { button, launch, logIn, openTab, sees, seesColumn, squeezedTexts } from "./browser.js";
import { base64, Cluster, eventually } from "./cluster.js";

const SCRIPT = "<script>alert(1)</script><img src=x onerror=alert(2)>";

/** A lease id that a JavaScript number cannot hold. */
const LEASE = "9223372036854775807";

/** @type {string[]} */
const faults = [];
const browser = await launch();
const page = await openTab(browser, faults);
const value = page.getByRole("textbox", { name: "Value" });
const dialog = page.getByRole("dialog");

/** @type {(cluster: Cluster, path: string, id?: number) => Promise<unknown>} */
const visit = (cluster, path, id = 1) => page.goto(`${cluster.url(id)}/ui#/${path}`);

/** @type {(text: string) => Promise<void>} */
const editorHolds = (text) => eventually(async () => assert.equal(await value.inputValue(), text));

/** @type {(texts: string[]) => Promise<void>} */
const seesExpanded = (texts) =>
  eventually(async () => assert.deepEqual(await page.locator("pre:visible").allTextContents(), texts));

/** @type {(cluster: Cluster, name: string, suite: () => void) => void} */
const withCluster = (cluster, name, suite) => {
  describe(name, () => {
    before(() => cluster.create());
    after(() => cluster.destroy());
    afterEach(() => assert.deepEqual(faults.splice(0), []));
    suite();
  });
};

after(() => browser.close());

const one = new Cluster(1);
withCluster(one, "one node", () => {
  test("empty pages say so, and the keyboard reaches them", async () => {
    await visit(one, "");
    await sees(page, "the only member answers");
    await page.keyboard.press("Tab");
    assert.equal(await page.locator(":focus").textContent(), "Skip to content");
    for (const _ of ["brand", "Overview", "Keys"]) await page.keyboard.press("Tab");
    await page.keyboard.press("Enter");
    await sees(page, "No keys");
    assert.equal(await page.locator(":focus").getAttribute("id"), "page");
    for (const [path, text] of [
      ["leases", "No leases"],
      ["locks", "No locks or elections"],
      ["services", "No instances"],
      ["queues", "No queues"],
      ["streams", "No streams"],
      ["other", "Page not found"],
      ["key?key=%5Cq", "Invalid escape at byte 1"],
    ]) {
      await visit(one, path);
      await sees(page, text);
    }
  });

  test("the theme can be chosen", async () => {
    const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
    const light = await background();
    await button(page, "Theme: system").click();
    await button(page, "Theme: light").click();
    assert.notEqual(await background(), light);
  });

  test("markup and binary bytes are text, and survive an edit", async () => {
    const binary = Buffer.from([...Buffer.from("x/é\\\u202e"), 0, 0xff]);
    await visit(one, "keys?prefix=x/");
    await sees(page, "No keys");
    await one.put(`x/${SCRIPT}`, SCRIPT);
    await one.put(binary, Buffer.from([0xc3, 0x28, 13, 10]));
    await seesColumn(page, 1, [`x/${SCRIPT}`, String.raw`x/é\\\xe2\x80\xae\x00\xff`]);
    await page.locator("tbody a").first().click();
    await editorHolds(SCRIPT);
    await seesColumn(page, 3, [SCRIPT]);
    assert.equal(await page.locator("h1").textContent(), `x/${SCRIPT}`);
    assert.equal(await page.locator("main script, main img").count(), 0);
    await page.goBack();
    await page.getByRole("link", { name: "x/é" }).click();
    await editorHolds(String.raw`\xc3(\x0d\x0a`);
    await value.fill(String.raw`\xc3(\x0d\x0a\x0`);
    await button(page, "Save").click();
    await sees(page, "Invalid escape at byte 14");
    await value.fill(String.raw`\xc3(\x0d\x0a\x00`);
    await button(page, "Save").click();
    await sees(page, "Saved at revision");
    assert.equal((await one.get(binary))?.value, base64(Buffer.from([0xc3, 0x28, 13, 10, 0])));
  });

  test("an edit is a compare-and-swap that keeps the lease", async () => {
    await one.call("lease/grant", { ID: LEASE, TTL: 3600 });
    await one.put("app/mode", "first", LEASE);
    await visit(one, "key?key=app/mode");
    await editorHolds("first");
    await one.put("app/mode", "second", LEASE);
    await editorHolds("second");
    await value.fill("mine");
    await one.put("app/mode", "theirs", LEASE);
    await sees(page, "This key changed while you were editing it");
    await button(page, "Save").click();
    await sees(page, "Not saved, because the key has changed");
    assert.equal((await one.get("app/mode"))?.value, base64("theirs"));
    await button(page, "Overwrite…").click();
    await button(dialog, "Overwrite").click();
    await seesColumn(page, 3, ["mine", "theirs", "second", "first"]);
    assert.equal((await one.get("app/mode"))?.lease, LEASE);
  });

  test("a key is created, and deleted only after a confirmation", async () => {
    await visit(one, "key?prefix=app/");
    await page.getByLabel("Key", { exact: true }).fill("app/mode");
    await value.fill("new");
    await button(page, "Create").click();
    await sees(page, "This key already exists");
    await page.getByLabel("Key", { exact: true }).fill("app/new");
    await button(page, "Create").click();
    for (const key of ["Escape", "Enter"]) {
      await button(page, "Delete…").press("Enter");
      await dialog.waitFor();
      await page.keyboard.press(key);
      await page.locator("[aria-busy]").waitFor({ state: "detached" });
      assert.equal((await one.get("app/new"))?.value, base64("new"));
    }
    await button(page, "Delete…").click();
    await button(dialog, "Delete").click();
    await sees(page, "This key does not exist");
    assert.equal(await one.get("app/new"), undefined);
  });

  test("revoking a lease passes its lock to the waiter", async () => {
    await one.call("lease/grant", { ID: "10", TTL: 3600 });
    await one.put(`${SCRIPT}/7fffffffffffffff`, SCRIPT, LEASE);
    await one.put(`${SCRIPT}/a`, "", "10");
    await visit(one, "locks");
    await seesColumn(page, 1, [SCRIPT]);
    await seesColumn(page, 2, [`Holder7fffffffffffffff${SCRIPT}`]);
    await seesColumn(page, 5, ["1a"]);
    await visit(one, "leases");
    await button(page.getByRole("row", { name: "7fffffffffffffff" }), "Revoke…").click();
    await button(dialog, "Revoke").click();
    await seesColumn(page, 1, ["a"]);
    await visit(one, "locks");
    await seesColumn(page, 2, ["Holdera"]);
  });

  test("services are listed, and malformed instances counted", async () => {
    await visit(one, "services");
    await one.put(
      "services/web/1",
      JSON.stringify({ Op: 0, Addr: "127.0.0.1:80", Metadata: { tags: ["a"] } }),
    );
    await one.put("services/web/2", JSON.stringify({ Op: 0, Addr: "[::1]:81", Tags: [SCRIPT] }));
    await one.put("services/web/3", "null");
    await one.put("services/web/4", JSON.stringify({ Addr: "127.0.0.1" }));
    await one.put("services/Web/1", JSON.stringify({ Addr: "127.0.0.1:80" }));
    await sees(page, "Skipped 3 malformed keys");
    await page.getByRole("link", { name: "web", exact: true }).click();
    await seesColumn(page, 1, ["127.0.0.1:80", "[::1]:81"]);
    await seesColumn(page, 2, ["a", SCRIPT]);
  });

  test("dead letters are shown, redriven and purged", async () => {
    /** @type {(action: object) => object} */
    const jobs = (action) => ({ queue: { queue: "jobs", ...action } });
    const send = jobs({ send: { content: { body: base64(SCRIPT) } } });
    const create = jobs({ create: { settings: { dead_letter_queue: "failed", max_receives: 1 } } });
    await one.execute({ queue: { queue: "failed", create: {} } }, create, send, send);
    await visit(one, "queues");
    await eventually(async () => {
      await one.execute(jobs({ receive: { limit: 10, visibility_seconds: 0 } }));
      assert.equal(await page.getByText("2in failed").count(), 1);
    });
    await page.getByRole("link", { name: "jobs", exact: true }).click();
    const deadLetters = page.getByRole("region", { name: "Dead letters in failed" });
    await deadLetters.locator("summary").first().click();
    await sees(page, "From jobs");
    await deadLetters.locator("summary").last().click();
    await seesExpanded([SCRIPT, SCRIPT]);
    assert.equal(await page.locator("main script, main img").count(), 0);
    await page.goBack();
    await button(page, "Redrive…").click();
    await button(dialog, "Redrive").click();
    await seesColumn(page, 2, ["0", "2"]);
    await button(page, "Purge…").last().click();
    await button(dialog, "Purge").click();
    await seesColumn(page, 2, ["0", "0"]);
  });

  test("streams show consumer lag", async () => {
    /** @type {(action: object) => object} */
    const events = (action) => ({ stream: { stream: base64(SCRIPT), ...action } });
    const append = events({ append: { fields: [{ name: base64("a"), value: base64("b") }] } });
    const group = base64(Buffer.from([0xff]));
    await one.execute(events({ create_group: { group, create_stream: true } }), append, append, append);
    await one.execute(events({ read_group: { group, consumer: base64("c"), limit: 1 } }));
    await visit(one, "streams");
    await seesColumn(page, 1, [SCRIPT]);
    await seesColumn(page, 5, [String.raw`\xffLag 21 pending, 1 consumer`]);
    await page.locator("tbody a").click();
    await sees(page, /1 pending, idle for \d+ s/);
    await eventually(async () => assert.equal(await page.getByText("a = b").count(), 3));
    await one.execute(append);
    await sees(page, "4 in total");
    assert.equal(await page.locator("h1").textContent(), SCRIPT);
  });

  test("long texts squeeze no column of any table", async () => {
    const name = "wide".repeat(15);
    const long = "wide".repeat(100);
    const encoded = base64(long);
    await one.call("lease/grant", { ID: LEASE, TTL: 3600 });
    await one.put(`${long}/7fffffffffffffff`, long, LEASE);
    await one.put(`${long}/a`, long, "10");
    await one.put(
      `services/wide/${name}`,
      JSON.stringify({ Addr: "127.0.0.1:80", Tags: ["primary", long] }),
      LEASE,
    );
    await one.execute(
      { queue: { queue: name, create: { settings: { dead_letter_queue: "failed", max_receives: 1 } } } },
      { queue: { queue: name, send: { content: { body: encoded } } } },
      ...[
        { create_group: { group: base64("workers"), create_stream: true } },
        { append: { fields: [{ name: base64("body"), value: encoded }] } },
        { read_group: { group: base64("workers"), consumer: base64(name.repeat(4)) } },
      ].map((action) => ({ stream: { stream: base64(name.repeat(4)), ...action } })),
    );

    /** @type {string[]} */
    const problems = [];
    for (const path of [
      `queue?name=${name}`,
      `stream?name=${name.repeat(4)}`,
      `key?key=${long}/a`,
      "keys?prefix=wide",
      "leases",
      "locks",
      "queues",
      "streams",
      "services",
      "services?name=wide",
    ]) {
      // Otherwise the previous page could still be there.
      await visit(one, "other");
      await sees(page, "Page not found");
      await visit(one, path);
      await page.locator("td").getByText(name).first().waitFor();
      await page.locator(".loading").waitFor({ state: "detached" });

      const label = path.slice(0, 20);
      for (const width of [400, 1280]) {
        await page.setViewportSize({ width, height: 720 });
        for (const text of await squeezedTexts(page))
          problems.push(`${label} at ${width}px squeezes ${text}`);
      }
      const scrolls = await page
        .locator(".table")
        .evaluateAll((all) => all.some((it) => it.scrollWidth > it.clientWidth));
      if (scrolls) problems.push(`${label} is wider than the window`);
    }
    assert.deepEqual(problems, []);
  });

  test("a stream's values are cut between characters, and expand", async () => {
    const whole = ["é", "€", "😀"].map(
      (character) => `${"x".repeat(201 - Buffer.byteLength(character))}${character}\n${SCRIPT}`,
    );
    const values = [...whole, ...Array(17).fill("short"), "last"];
    const fields = values.map((text) => ({ name: base64("f"), value: base64(text) }));
    await one.execute({ stream: { stream: base64("texts"), append: { fields } } });
    await visit(one, "stream?name=texts");
    await sees(page, "f = short");
    const previews = [199, 198, 197].map((length) => `f = ${"x".repeat(length)}…`);
    assert.deepEqual(await page.getByText("f = x").allTextContents(), previews);

    for (const summary of await page.locator("summary").all()) await summary.press("Enter");
    await seesExpanded(whole);
    await sees(page, "f = last");
    assert.equal(await page.locator("main script, main img").count(), 0);
  });

  test("a message's attribute expands, and stays open during a reload", async () => {
    const text = "€".repeat(100);
    const attributes = [{ name: "trace", type: "String", value: base64(text) }];
    const send = { queue: { queue: "traced", send: { content: { body: base64("hello"), attributes } } } };
    await one.execute({ queue: { queue: "traced", create: {} } }, send);
    await visit(one, "queue?name=traced");
    await page.locator("summary").getByText("hello").click();
    await page.getByText(`trace = ${"€".repeat(66)}…`).click();
    await one.execute(send);
    await button(page, "Reload").click();
    await page.locator("td > details").nth(1).waitFor();
    await seesExpanded([text, "hello"]);
  });

  test("each version of a key expands to its own value", async () => {
    const versions = ["old", "new"].map((end) => `${"x".repeat(300)}${end}`);
    await one.put("versions", versions[0]);
    await visit(one, "key?key=versions");
    await seesColumn(page, 1, ["1"]);
    await page.locator("summary").click();
    await seesExpanded([versions[0]]);

    await one.put("versions", versions[1]);
    await seesColumn(page, 1, ["2", "1"]);
    for (const summary of await page.locator("summary").all()) await summary.click();
    await seesExpanded(versions.toReversed());
  });

  test("the charts show requests", async () => {
    await visit(one, "");
    await eventually(async () => {
      await one.get("x");
      const legends = (await page.locator("figcaption").allTextContents()).join();
      assert.match(legends, /this node (?!0\/s)[\d.,]+\/s.*99th percentile [\d.,]+ ms/);
    });
  });

  test("paging through 100,000 keys skips and repeats none", async () => {
    const keys = Array.from({ length: 100_000 }, (_, index) => `n/${`${index}`.padStart(5, "0")}`);
    const writers = Array.from({ length: 8 }, async (_, writer) => {
      for (let start = 125 * writer; start < keys.length; start += 125 * 8) {
        const success = keys.slice(start, start + 125).map((key) => ({ request_put: { key: base64(key) } }));
        await one.call("kv/txn", { success });
      }
    });
    await Promise.all(writers);
    await visit(one, "keys?prefix=n/");
    await sees(page, "1–50 of 100,000");
    await button(page, "Last").click();
    await seesColumn(page, 1, keys.slice(-50));
    await button(page, "Previous").click();
    await seesColumn(page, 1, keys.slice(-100, -50));
    await button(page, "First").click();
    await sees(page, "1–50 of 100,000");
    // Walking all the way takes longer than the other tests together.
    const first = process.env.ALL_PAGES ? 0 : 95_000;
    await visit(one, `keys?prefix=n/&from=${keys[first]}`);
    await seesColumn(page, 1, keys.slice(first, first + 50));
    await button(page, "Next").focus();
    await page.getByLabel("Page size").selectOption("1000");
    for (let start = first; start < keys.length; start += 1000) {
      await seesColumn(page, 1, keys.slice(start, start + 1000));
      await page.keyboard.press("Enter");
    }
    await sees(page, "99,001–100,000 of 100,000");
  });
});

const three = new Cluster(3);
withCluster(three, "three nodes with authentication", () => {
  test("a user who may read two ranges logs in and sees only those", async () => {
    for (const key of ["app/a", "db/secret", "motd"]) await three.put(key, "old");
    await three.call("auth/role/add", { name: "app" });
    for (const perm of [
      { permType: "READWRITE", key: base64("app/"), range_end: base64("app0") },
      { permType: "READ", key: base64("motd") },
    ]) {
      await three.call("auth/role/grant", { name: "app", perm });
    }
    for (const [user, role] of Object.entries({ root: "root", ann: "app" })) {
      await three.call("auth/user/add", { name: user, password: "secret" });
      await three.call("auth/user/grant", { user, role });
    }
    await three.call("auth/enable", {});
    /** @type {{ token: string }} */
    const { token } = await three.call("auth/authenticate", { name: "root", password: "secret" });
    three.token = token;

    await visit(three, "keys");
    await logIn(page, "ann", "wrong");
    await sees(page, "invalid user ID or password");
    await logIn(page, "ann", "secret");
    await seesColumn(page, 1, ["app/a", "motd"]);
    await three.put("app/b", "");
    await seesColumn(page, 1, ["app/a", "app/b", "motd"]);
    await visit(three, "keys?prefix=db/");
    await sees(page, "No access");
    await visit(three, "key?key=motd");
    await editorHolds("old");
    await sees(page, "Your roles do not let you change this key.");
  });

  test("an edit survives the end of a session", async () => {
    await visit(three, "key?key=app/a");
    await page.getByRole("heading", { name: "app/a" }).waitFor();
    await editorHolds("old");
    await value.fill("new");
    await three.call("auth/user/changepw", { name: "ann", password: "changed" });
    await sees(page, "Your session has expired");
    await logIn(page, "ann", "changed");
    await button(page, "Save").click();
    await eventually(async () => assert.equal((await three.get("app/a"))?.value, base64("new")));
    await sees(page, "Saved at revision");
    await button(page, "Log out").click();
    await sees(page, "This cluster requires authentication");
  });

  /** Logs in as root, and edits a key that ann may not read. */
  const editSecret = async () => {
    await logIn(page, "root", "secret");
    await sees(page, "Logged in as root");
    await visit(three, "key?key=db/secret");
    await editorHolds("old");
    await value.fill("unsaved");
  };

  /** Checks that ann sees nothing of that. */
  const seesNoSecret = async () => {
    await sees(page, "Logged in as ann");
    assert.doesNotMatch(page.url() + (await page.content()), /db(\/|%2F)secret/);
    await visit(three, "key?key=db/secret");
    await sees(page, /permission denied|No access/i);
    assert.equal(await value.count(), 0);
  };

  test("a logout ends the token, and leaves nothing for the next user", async () => {
    await editSecret();
    const authorization = `${await page.evaluate(() => sessionStorage.getItem("quorate-token"))}`;
    /** @type {(id: number) => Promise<number>} */
    const statusAt = async (id) => {
      const request = { method: "POST", headers: { authorization }, body: '{"key":"YQ=="}' };
      return (await fetch(`${three.url(id)}/v3/kv/range`, request)).status;
    };
    assert.equal(await statusAt(2), 200);

    // A question whether to leave the page would count as a fault.
    await button(page, "Log out").click();
    await sees(page, "This cluster requires authentication");
    assert.deepEqual(await Promise.all([1, 2, 3].map(statusAt)), [401, 401, 401]);
    // A program that runs as the same user keeps its token.
    assert.equal((await three.get("db/secret"))?.value, base64("old"));

    await logIn(page, "ann", "changed");
    await seesNoSecret();
    await button(page, "Log out").click();
    await sees(page, "This cluster requires authentication");
  });

  test("another user who logs in after a session has ended sees nothing of it", async () => {
    await editSecret();
    await page.evaluate(() => sessionStorage.setItem("quorate-token", "expired"));
    await sees(page, "Your session has expired");
    await logIn(page, "ann", "changed");
    await seesNoSecret();
    await button(page, "Log out").click();
    await sees(page, "This cluster requires authentication");
  });

  test("a new leader, a lost quorum and a lost node show without a reload", async () => {
    /** @type {(id: number) => Promise<number>} */
    const leaderOf = (id) =>
      eventually(async () => {
        /** @type {{ leader?: string }} */
        const { leader } = await three.call("maintenance/status", {}, id);
        assert.ok(leader);
        return Number(leader);
      });
    const old = await leaderOf(1);
    const [here, other] = [1, 2, 3].filter((id) => id !== old);
    const leaderRow = page.locator("tr", { has: page.getByText("Leader", { exact: true }) });
    const shown = async () => Number(await leaderRow.locator("td:nth-child(2)").textContent());
    await visit(three, "", here);
    await logIn(page, "root", "secret");
    await eventually(async () => assert.equal(await shown(), await leaderOf(here)));
    page.on("load", () => faults.push("the page was reloaded"));

    three.pause(old);
    await eventually(async () => assert.ok([here, other].includes(await shown())));
    three.pause(other);
    await page.locator("#banner").getByText("No quorum").waitFor();
    await page.getByRole("link", { name: "Keys" }).click();
    await sees(page, "db/secret");
    await three.stop();
    await page.locator("#banner").getByText("Disconnected").waitFor();
    assert.ok(await three.start(), three.output);
    await three.put("later", "");
    await sees(page, "later");
    await page.locator("#banner .notice").waitFor({ state: "detached" });
  });
});
