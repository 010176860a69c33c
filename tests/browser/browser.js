// Headless Chromium, and the checks that apply to every page.

/** @import { Page } from "playwright-core" */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createRequire } from "node:module";
import { join } from "node:path";

// Unlike `import`, `require` searches NODE_PATH, which names the packages of scripts/setup/web-tools.sh.
/** @type {typeof import("playwright-core")} */
const { chromium } = createRequire(import.meta.url)("playwright-core");

/** How long a condition may take on a busy machine. */
export const DEADLINE_MS = 120_000;

const DESKTOP = { width: 1360, height: 800 };
const PHONE = { width: 375, height: 700 };

/** A browser that records every script error, policy violation, dialog and request to another origin. */
export class Browser {
  /** @type {string[]} */
  faults = [];

  /** @param {import("playwright-core").Browser} process */
  constructor(process) {
    this.process = process;
  }

  static async start() {
    const program = process.env.QUARRY_CHROMIUM ?? "chromium";
    const executablePath = execFileSync("sh", ["-c", 'command -v "$0"', program], { encoding: "utf8" }).trim();
    const args = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-gpu"];
    return new Browser(await chromium.launch({ executablePath, args, timeout: DEADLINE_MS }));
  }

  /**
   * Opens `url` in a new profile, which has no cookies.
   * @param {string} url
   */
  async open(url) {
    // The browser does not know the certificate authority of the test's cluster.
    const page = await this.process.newPage({ viewport: DESKTOP, ignoreHTTPSErrors: true });
    page.setDefaultTimeout(DEADLINE_MS);
    page.on("pageerror", (error) => this.faults.push(`${error.stack}`));
    page.on("dialog", (dialog) => {
      this.faults.push(`dialog: ${dialog.message()}`);
      return dialog.dismiss();
    });
    page.on("console", (line) => {
      const refusedByApi = line.location().url.includes("/api/");
      if (line.type() === "error" && !refusedByApi) this.faults.push(`${line.location().url}: ${line.text()}`);
    });
    page.on("request", (request) => {
      if (new URL(request.url()).origin !== new URL(url).origin) this.faults.push(`request: ${request.url()}`);
    });
    await page.goto(url);
    return page;
  }

  assertNoFaults() {
    assert.deepEqual(this.faults, []);
  }
}

/**
 * Waits until an element that matches `selector` contains `text`. A failure reports what the page says instead.
 * @param {Page} page
 * @param {string} selector
 * @param {string | RegExp} text
 */
export async function shows(page, selector, text = "") {
  try {
    await page.locator(selector, { hasText: text }).first().waitFor();
  } catch (cause) {
    throw new Error(`no ${selector} shows ${text}:\n${await page.locator("body").innerText()}`, { cause });
  }
}

/**
 * @param {Page} page
 * @param {string} title
 */
export function openTab(page, title) {
  return page.locator("#tabs").getByText(title).click();
}

/**
 * Makes the page behave as in a hidden tab, which is not refreshed.
 * @param {Page} page
 * @param {boolean} hidden
 */
function setHidden(page, hidden) {
  return page.evaluate((value) => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
  }, hidden);
}

/**
 * Checks that the page needs no horizontal scrolling, on a desktop and on a phone. If QUARRY_SCREENSHOTS names a
 * directory, saves a picture of both there, in light and in dark.
 * @param {Page} page
 * @param {string} name
 */
export async function checkLayout(page, name) {
  const directory = process.env.QUARRY_SCREENSHOTS;
  const tooWide = [];
  // All pictures should show the same moment.
  await setHidden(page, true);
  for (const [device, size] of Object.entries({ phone: PHONE, desktop: DESKTOP })) {
    await page.setViewportSize(size);
    const overflowing = await page.evaluate(() =>
      [...document.querySelectorAll("html, .table, .card, #tabs")]
        .filter((element) => element.scrollWidth > element.clientWidth + 1)
        .map((element) => element.textContent?.slice(0, 80)),
    );
    tooWide.push(...overflowing.map((text) => `${name} on a ${device}: ${text}`));
    if (!directory) continue;
    for (const colorScheme of /** @type {const} */ (["dark", "light"])) {
      await page.emulateMedia({ colorScheme });
      await page.screenshot({ path: join(directory, `${name}-${device}-${colorScheme}.png`), fullPage: true });
    }
  }
  await setHidden(page, false);
  assert.deepEqual(tooWide, []);
}
