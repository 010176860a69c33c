// Logins, and the dashboard through the failures of a cluster with TLS and a process per server.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Browser, checkLayout, openTab, shows } from "./browser.js";
import { Cluster } from "./cluster.js";

const FILES = 240;

/**
 * @param {string} root
 * @param {number} files
 * @param {number} size
 */
function writeTree(root, files, size) {
  mkdirSync(root);
  for (let index = 0; index < files; index += 1) writeFileSync(join(root, `part-${index}`), randomBytes(size));
}

/**
 * Writes and reads files, and keeps one client connected, until `observe` has finished.
 * @param {Cluster} cluster
 * @param {() => Promise<void>} observe
 */
async function underLoad(cluster, observe) {
  let finished = false;
  async function load() {
    while (!finished) {
      await cluster.quarry("put", "-r", "batch", "/");
      await cluster.quarry("get", "-r", "/batch", "fetched");
      await setTimeout(200);
    }
  }
  cluster.spawn("watcher", "status", "--watch").resume();
  const observed = observe().finally(() => {
    finished = true;
  });
  await Promise.all([load(), observed]);
  await cluster.kill("watcher");
}

test("the dashboard of a deployed cluster", async (t) => {
  const cluster = new Cluster();
  t.after(() => cluster.destroy());
  const browser = await Browser.start();
  t.after(() => browser.process.close());
  await cluster.startDeployed();
  const link = await cluster.quarry("dashboard", "--server", "1");
  const page = await browser.open(link);

  await t.test("a link logs in, and its token leaves the address", async () => {
    await shows(page, "#account", "admin");
    assert.match(page.url(), /^https:.*\/#\/$/);
    await page.reload();
    await shows(page, "#account", "admin");
  });

  await t.test("a used link, and no link, lead to the instructions", async () => {
    const stranger = await browser.open(new URL(link).origin);
    await shows(stranger, ".login", "quarry dashboard");
    await stranger.goto(link);
    await shows(stranger, ".login .failure");
    await checkLayout(stranger, "login");
    await stranger.close();
  });

  await t.test("an empty cluster is healthy, and says how to store a file", async () => {
    await shows(page, ".tile", /Dataservers\s*6 of 6/);
    await shows(page, ".tile", /Redundancy\s*3 of 3/);
    await shows(page, ".health.good");
    await shows(page, ".tile", "quarry put");
    await shows(page, ".rack", /Rack r2.*data3.*data4/);
    await checkLayout(page, "empty");
  });

  await t.test("a user sees only what they may read, until they log out", async () => {
    await cluster.quarry("user", "add", "anna", "--out", "anna.toml");
    await cluster.quarry("mkdir", "-p", "/private/secret");
    await cluster.quarry("chmod", "700", "/private");
    const anna = await browser.open(await cluster.quarry("--cluster", "anna.toml", "dashboard", "--server", "2"));
    await shows(anna, "#account", "anna");
    await openTab(anna, "Files");
    await anna.getByRole("link", { name: "private" }).click();
    await shows(anna, ".failure", /may not read/);
    assert.doesNotMatch(await anna.locator("body").innerText(), /secret/);
    await openTab(anna, "Clients");
    await shows(anna, "h2", "Your clients");
    await anna.getByText("Log out").click();
    await shows(anna, ".login");
    await anna.reload();
    await shows(anna, ".login");
    await anna.close();
  });

  await t.test("traffic shows in the charts, and its client in the list", async () => {
    writeTree(join(cluster.dir, "dataset"), FILES, 2 << 20);
    writeTree(join(cluster.dir, "batch"), 32, 64 << 10);
    await cluster.quarry("put", "-r", "dataset", "/");
    await shows(page, ".tile", new RegExp(`Files\\s*${FILES}`));
    await underLoad(cluster, async () => {
      await openTab(page, "Clients");
      await shows(page, "tr", /admin.*127\.0\.0\.1.*\d\/s/);
      await checkLayout(page, "clients");
      await openTab(page, "Overview");
      await shows(page, ".legend", /Read\s*[1-9].*Written, all replicas\s*[1-9]/);
      await shows(page, ".legend", /Metadata p99\s*\d.*Data p99\s*\d/);
      await checkLayout(page, "healthy");
    });
  });

  await t.test("a killed dataserver is named with a remedy, and its data is rebuilt", async () => {
    await underLoad(cluster, async () => {
      await cluster.kill("data-3");
      await shows(page, ".health", /Dataserver 3 .* is (down.*start it|out.*restart)/);
      await shows(page, ".tile", /Dataservers\s*5 of 6/);
      await shows(page, ".host", /data3\s*out\s*out/);
      await checkLayout(page, "rebuilding");
    });
    await shows(page, ".tile", /Redundancy\s*3 of 3/);
    await openTab(page, "Events");
    await shows(page, ".events", /Dataserver 3 on data3 is (down|out)/);
    await openTab(page, "Servers");
    await shows(page, ".disks", /data3.*No heartbeat/);
    await checkLayout(page, "servers-out");
  });

  await t.test("without a leader, it names the missing metaservers and marks old figures", async () => {
    await cluster.kill("meta-2");
    await cluster.kill("meta-3");
    await openTab(page, "Overview");
    await shows(page, ".health.critical", /leader/);
    await shows(page, "table", /2\s*not responding.*3\s*not responding/);
    await shows(page, ".card.stale", "Last known state");
    await checkLayout(page, "leaderless");
  });

  await t.test("it recovers with the cluster, without a reload", async () => {
    await openTab(page, "Files");
    await shows(page, ".failure", "Trying again");
    await cluster.startMetaserver(2);
    await shows(page, ".entry", "dataset");
    await openTab(page, "Events");
    await shows(page, ".events", "Metaserver 2 is up");
    await checkLayout(page, "events");
  });

  browser.assertNoFaults();
});
