// Every page of the dashboard, against one `quarry dev` cluster.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { mkdirSync, symlinkSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { Browser, checkLayout, openTab, shows } from "./browser.js";
import { Cluster } from "./cluster.js";

/** Names that are markup, or have a meaning in an address, and must be shown as they are. */
const LITERAL_NAMES = [
  "<img src=x onerror=alert(1)>",
  `"'><script>alert(1)`,
  "javascript:alert(1)",
  "a?after=b&path=c#d+e %41",
  " two  spaces ",
  "שלום 日本語",
  "x".repeat(255),
];

/** Names with a line feed, a right-to-left override and invalid UTF-8, which must be shown escaped. */
const ESCAPED_NAMES = [Buffer.from("line\nfeed"), Buffer.from("photo\u202egpj.exe"), Buffer.from([0x61, 0xff, 0xfe])];

const ALL_NAMES = [...LITERAL_NAMES.map((name) => Buffer.from(name)), ...ESCAPED_NAMES];

/** One more than a page holds. */
const MANY = 101;

/** @param {string} root */
function writeTree(root) {
  for (const directory of ["names", "many"]) mkdirSync(join(root, directory), { recursive: true });
  // Each file has another size, which shows that a link leads to the right one.
  for (const [index, name] of ALL_NAMES.entries()) {
    writeFileSync(Buffer.concat([Buffer.from(`${root}/names/`), name]), "x".repeat(index + 1));
  }
  // The name that ends the first page becomes the cursor of the second.
  for (let index = 0; index < MANY; index += 1) writeFileSync(join(root, "many", `${1000 + index} &#?+%`), "");
  writeFileSync(join(root, "data.bin"), randomBytes(300 << 10));
  symlinkSync("<b>target", join(root, "link"));
}

test("the dashboard of quarry dev", async (t) => {
  const cluster = new Cluster();
  t.after(() => cluster.destroy());
  const browser = await Browser.start();
  t.after(() => browser.process.close());
  const url = await cluster.startDev();
  writeTree(join(cluster.dir, "tree"));
  await cluster.quarry("put", "-r", "tree", "/");
  await cluster.quarry("snapshot", "create", "/tree", "first");
  await cluster.quarry("rm", "/tree/link");
  await cluster.quarry("schedule", "add", "/tree/names", "--every", "1d", "--keep", "7d");
  const page = await browser.open(url);

  await t.test("the file browser leads to the replicas of a file", async () => {
    await openTab(page, "Files");
    await page.getByRole("link", { name: "tree", exact: true }).click();
    await shows(page, "tr", /data\.bin\s*300 KiB/);
    await page.getByRole("link", { name: "data.bin" }).click();
    await shows(page, ".replicas", "disk");
    const hosts = (await page.locator(".replicas").first().innerText()).match(/dev-\d/g);
    assert.deepEqual(hosts?.sort(), ["dev-1", "dev-2", "dev-3"]);
    await checkLayout(page, "chunks");
  });

  await t.test("a snapshot contains a link that was removed later", async () => {
    await page.goto(`${url}#/files/tree`);
    await page.getByText("Snapshots (1)").click();
    assert.equal(await page.getByRole("link", { name: "link", exact: true }).count(), 0);
    await checkLayout(page, "files");
    await page.getByRole("link", { name: "first", exact: true }).click();
    await page.getByRole("link", { name: "link", exact: true }).click();
    await shows(page, ".facts", "<b>target");
    await shows(page, ".crumbs .badge", "snapshot");
  });

  await t.test("file names stay text, and each link leads to its file", async () => {
    await page.getByLabel("Go to path").fill("tree/names/");
    await page.keyboard.press("Enter");
    await shows(page, ".entry", "javascript:");
    const names = await page.locator(".entry a").allTextContents();
    assert.equal(new Set(names).size, ALL_NAMES.length);
    for (const name of LITERAL_NAMES) assert.ok(names.includes(name), `${name} is not in ${names}`);
    assert.doesNotMatch(names.join(""), /[\n\u202e\ufffd]/);
    assert.equal(await page.locator("#page img, #page script, .entry bdi *").count(), 0);
    await checkLayout(page, "names");

    const addresses = await page.locator(".entry a").evaluateAll((links) => links.map((a) => a.getAttribute("href")));
    const sorted = [...ALL_NAMES].sort(Buffer.compare);
    for (const [row, name] of sorted.entries()) {
      await page.goto(`${url}${addresses[row]}`);
      await shows(page, ".facts dd", new RegExp(`^${ALL_NAMES.indexOf(name) + 1} B$`));
    }
  });

  await t.test("a large directory is shown in pages", async () => {
    await page.goto(`${url}#/files/tree/many`);
    await shows(page, ".pager", "Next page");
    assert.equal(await page.locator(".entry").count(), MANY - 1);
    await page.getByText("Next page").click();
    await shows(page, ".pager", "First page");
    assert.deepEqual(await page.locator(".entry").allTextContents(), ["1100 &#?+%"]);
  });

  await t.test("a missing path is reported", async () => {
    await page.goto(`${url}#/files/tree/<i>missing`);
    await shows(page, ".failure");
    assert.equal(await page.locator("#page i").count(), 0);
  });

  await t.test("servers, schedules, clients and events are listed", async () => {
    await openTab(page, "Servers");
    await shows(page, "tr", /1\s*leader/);
    await shows(page, ".disks", /dev-1.*up.*dev-2.*up.*dev-3.*up/);
    await checkLayout(page, "servers");
    await openTab(page, "Backups");
    await shows(page, ".schedules li", /\/tree\/names.*Every 1 d/);
    await checkLayout(page, "backups");
    await openTab(page, "Users");
    await shows(page, "tr", /quarry-admin.*no quota/);
    await checkLayout(page, "users");
    await openTab(page, "Clients");
    await shows(page, ".aside", "connection");
    await openTab(page, "Events");
    await shows(page, ".events, .empty");
  });

  await t.test("the overview shows health, usage and charts", async () => {
    await openTab(page, "Overview");
    await shows(page, ".health.good");
    await shows(page, ".tile", /Dataservers\s*3 of 3/);
    await shows(page, ".tile", /Redundancy\s*3 of 3/);
    await shows(page, ".legend", /Read\s*\d.*B\/s/);
    assert.equal(await page.locator(".plot canvas").count(), 3);
    await checkLayout(page, "dev");
  });

  await t.test("a server that is gone is not shown as healthy", async () => {
    await cluster.kill("dev");
    await shows(page, ".health.neutral", "unknown");
    await shows(page, "#page.stale");
    await checkLayout(page, "unreachable");
  });

  browser.assertNoFaults();
});
