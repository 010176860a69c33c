// The elements that several pages share.

/** @import { Child } from "./dom.js" */
/** @import { ApiError } from "./api.js" */
/** @import { Name, Overview } from "./types.js" */
import { el, elWith } from "./dom.js";
import { ago, clock, dateTime, sentence } from "./format.js";

/** @typedef {"good" | "busy" | "warning" | "critical" | "neutral"} Tone */

/** @type {Record<string, Tone>} */
const TONES = {
  up: "good",
  leader: "good",
  follower: "good",
  active: "good",
  running: "busy",
  draining: "busy",
  "catching up": "busy",
  maintenance: "busy",
  waiting: "warning",
  paused: "warning",
  "no leader": "warning",
  out: "warning",
  down: "critical",
  failed: "critical",
  "not responding": "critical",
};

/**
 * The colour of a state of a server, a disk or a task.
 * @param {string} state
 * @returns {Tone}
 */
export function toneOf(state) {
  return TONES[state] ?? "neutral";
}

/**
 * The colour of a fill level.
 * @param {number} percent
 * @returns {Tone}
 */
export function fillTone(percent) {
  return percent >= 95 ? "critical" : percent >= 90 ? "warning" : "busy";
}

/**
 * A state, as a word and a colour.
 * @param {string} state
 */
export function badge(state, tone = toneOf(state)) {
  return el(`span.badge.${tone}`, state);
}

/**
 * @param {number} percent
 * @param {Tone} tone
 * @param {string} label For screen readers.
 */
export function bar(percent, tone, label) {
  const attributes = { role: "meter", "aria-label": label, "aria-valuenow": percent };
  return elWith(`div.bar.${tone}`, attributes, elWith("span", { style: `width: ${percent}%` }));
}

/**
 * @param {Child | Child[]} title
 * @param {Child | Child[]} aside Shown opposite the title.
 * @param {...(Child | Child[])} body
 */
export function card(title, aside, ...body) {
  return el("section.card", el("header", el("h2", title), el("div.aside", aside)), ...body);
}

/**
 * @param {string} href
 * @param {...Child} children
 */
export function link(href, ...children) {
  return elWith("a", { href }, ...children);
}

/**
 * A link to a path in the file browser.
 * @param {Name} path
 * @param {Name} label
 */
export function pathLink(path, label = path) {
  return link(`#/files${path.raw}`, fileName(label));
}

/**
 * A file name. `<bdi>` keeps right-to-left letters in it from reordering the text around it.
 * @param {Name} name
 */
export function fileName(name) {
  return el("bdi.name", name.text);
}

/**
 * A message of the server, with its quoted `quarry` commands as code.
 * @param {string} text
 * @returns {Child[]}
 */
export function message(text) {
  return text.split(/'(quarry [^']*)'/).map((part, index) => (index % 2 ? el("code", part) : part));
}

/**
 * Stands in for an empty list.
 * @param {string} text
 */
export function empty(text) {
  return el("p.empty", message(text));
}

/**
 * A failed request. Its text may contain a file name, so nothing in it is presented as a command.
 * @param {ApiError} error
 */
export function failure(error) {
  const retry = error.transient && el("span.muted", " Trying again…");
  const text = sentence(error.message);
  return elWith("p.failure", { role: "alert" }, text, retry);
}

/**
 * How long ago something happened, with the exact time as a tooltip.
 * @param {number} at
 * @param {number} now
 */
export function since(at, now) {
  return elWith("time", { title: dateTime(at) }, ago(at, now));
}

/**
 * Marks figures that come from the leader's status, while the server cannot refresh it.
 * @param {Overview} overview
 * @param {...HTMLElement} elements
 */
export function lastKnown(overview, ...elements) {
  for (const element of elements) element.classList.toggle("stale", overview.status_at !== overview.at);
  return elements;
}

/**
 * Says from when the figures that {@link lastKnown} marks are.
 * @param {Overview} overview
 */
export function lastKnownNote({ at, status_at }) {
  return status_at !== at && status_at !== null && `Last known state, from ${clock(status_at)}`;
}

/**
 * A table. A heading may be followed by classes for its column: `.number` aligns it right, `.wide` hides it on narrow
 * screens, and `.grow` gives it the spare width.
 * @param {string[]} headings
 * @param {((Child | Child[])[] | { group: Child[] })[]} rows The cells of each row, or the heading of a group of rows.
 */
export function table(headings, rows) {
  const columns = headings.map((heading) => {
    const [title, ...classes] = heading.split(".");
    return { title, classes: classes.map((name) => `.${name}`).join("") };
  });
  const head = columns.map(({ title, classes }) => elWith(`th${classes}`, { scope: "col" }, title));
  /** @param {(Child | Child[])[]} cells */
  const row = (cells) => columns.map(({ classes }, index) => el(`td${classes}`, cells[index]));
  const body = rows.map((cells) =>
    el("tr", "group" in cells ? elWith("th", { colspan: columns.length }, el("div", cells.group)) : row(cells)),
  );
  return el("div.table", el("table", el("thead", el("tr", head)), el("tbody", body)));
}

/**
 * Labelled values in a row.
 * @param {([string, Child | Child[]] | false | null)[]} pairs
 */
export function facts(pairs) {
  const items = pairs.map((pair) => pair && el("div", el("dt", pair[0]), el("dd", pair[1])));
  return el("dl.facts", items);
}
