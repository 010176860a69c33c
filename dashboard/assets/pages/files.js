// The file browser. Its address is `#/files/PATH`, followed by `?after=NAME` or `?offset=N` on later pages.

/** @import { Chunks, Entry, Extent, Listing, Page, Snapshot } from "../types.js" */
import { get, poll } from "../api.js";
import { el, elWith, patch } from "../dom.js";
import { bytes, count, counted, dateTime, NONE, permissions } from "../format.js";
import { badge, card, empty, facts, failure, fileName, link, pathLink, table, toneOf } from "../widgets.js";

const RETRY_MS = 2000;

/** @type {Page} */
export function filesPage(root, signal, rest) {
  const [, typed, cursorName, cursor] = /^(.*?)(?:\?(after|offset)=(.*))?$/.exec(rest) ?? [];
  const path = forQuery(typed || "/");
  /** @param {string} name */
  const query = (name) => `path=${path}${cursorName === name ? `&${name}=${forQuery(cursor ?? "")}` : ""}`;
  const later = cursorName !== undefined;
  const crumbs = elWith("nav.crumbs", { "aria-label": "Path" }, link("#/files/", "/"));
  const [details, locations] = [el("div.slot"), el("div.slot")];
  root.append(el("div.heading.location", crumbs, pathForm()), details, locations);

  /** @param {Listing} listing */
  function loadChunks(listing) {
    poll({
      signal,
      everyMs: RETRY_MS,
      once: true,
      load: () => get("chunks", query("offset")),
      show: (chunks) => patch(locations, chunksCard(listing, chunks, later)),
      fail: (error) => patch(locations, card("Chunk locations", null, failure(error))),
    });
  }

  poll({
    signal,
    everyMs: RETRY_MS,
    once: true,
    load: () => get("files", query("after")),
    show(listing) {
      patch(crumbs, crumbLinks(listing));
      const directory = listing.entry.kind === "directory";
      patch(details, summaryCard(listing), directory && [snapshotsCard(listing), entriesCard(listing, later)]);
      if (listing.entry.kind === "file") loadChunks(listing);
    },
    fail: (error) => patch(details, card("Cannot show this path", null, failure(error))),
  });
  return undefined;
}

/**
 * Encodes the characters that a typed address may contain, and that have a meaning in a query.
 * @param {string} raw
 */
function forQuery(raw) {
  return raw.replace(/[&+#]/g, encodeURIComponent);
}

/** A field for a path, which also reaches directories whose parent the user may not list. */
function pathForm() {
  const input = document.createElement("input");
  Object.assign(input, { placeholder: "Go to path", spellcheck: false, autocapitalize: "off" });
  input.setAttribute("aria-label", "Go to path");
  const form = el("form", input);
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const names = input.value.split("/").filter(Boolean);
    location.hash = `#/files/${names.map(encodeURIComponent).join("/")}`;
  });
  return form;
}

/** @param {Listing} listing */
function crumbLinks({ crumbs, in_snapshot }) {
  const links = crumbs.flatMap(({ name, path }, index) => {
    // The server omits `.snapshot`, and the first directories of a very deep path.
    const omitted = path.raw.slice(crumbs[index - 1]?.path.raw.length ?? 1, -name.raw.length).replaceAll("/", "");
    const between = omitted && `${omitted === ".snapshot" ? omitted : "…"} /`;
    return [index > 1 && el("span.muted", "/"), between && el("span.muted", between), pathLink(path, name)];
  });
  return [...links, in_snapshot && badge("snapshot", "busy")];
}

/** @param {Listing} listing */
function summaryCard({ entry, target }) {
  const directory = entry.kind === "directory";
  const exact = !directory && entry.size !== null && entry.size >= 1024 && ` (${counted(entry.size, "byte")})`;
  return el(
    "section.card",
    facts([
      entry.size !== null && [directory ? "Total size" : "Size", [bytes(entry.size), el("span.muted", exact)]],
      entry.files !== null && ["Files", count(entry.files)],
      target && ["Link to", fileName(target)],
      ["Owner", `${entry.owner}:${entry.group}`],
      ["Permissions", el("span.mono", permissions(entry.mode))],
      ["Modified", dateTime(entry.modified_at)],
    ]),
  );
}

/**
 * Links to the first and the next page. The browser's Back button leads to the previous one.
 * @param {Listing} listing
 * @param {boolean} later
 * @param {string | false} next The query of the next page.
 */
function pager({ path }, later, next) {
  const first = `#/files${path.raw}`;
  const links = [later && link(first, "First page"), next && link(`${first}?${next}`, "Next page")];
  return (later || next) && elWith("nav.pager", { "aria-label": "Pages of this list" }, links);
}

/** @param {Entry} entry */
function entryRow(entry) {
  const icon = elWith(`span.icon.${entry.kind}`, { role: "img", "aria-label": entry.kind });
  return [
    el("div.entry", icon, pathLink(entry.path, entry.name)),
    entry.size === null ? NONE : bytes(entry.size),
    entry.files !== null && count(entry.files),
    `${entry.owner}:${entry.group}`,
    el("span.mono", permissions(entry.mode)),
    dateTime(entry.modified_at),
  ];
}

/**
 * @param {Listing} listing
 * @param {boolean} later
 */
function entriesCard(listing, later) {
  const headings = ["Name.grow", "Size.number", "Files.number.wide", "Owner.wide", "Permissions.wide", "Modified.wide"];
  const rows = listing.entries.map(entryRow);
  const none = later ? "There are no further entries." : "This directory is empty.";
  return card(
    "Contents",
    null,
    rows.length > 0 ? table(headings, rows) : empty(none),
    pager(listing, later, listing.next !== null && `after=${listing.next}`),
  );
}

/** @param {Snapshot} snapshot */
function snapshotRow(snapshot) {
  const labels = [
    snapshot.scheduled && "scheduled",
    snapshot.held && "held",
    snapshot.locked_until !== null && `locked until ${dateTime(snapshot.locked_until)}`,
  ];
  return [
    [pathLink(snapshot.path, snapshot.name), ...labels.map((label) => label && badge(label))],
    bytes(snapshot.bytes),
    count(snapshot.files),
    dateTime(snapshot.taken_at),
  ];
}

/** @param {Listing} listing */
function snapshotsCard({ snapshots, more_snapshots }) {
  if (snapshots.length === 0) return null;
  return el(
    "details.card.snapshots",
    el("summary", `Snapshots (${snapshots.length}${more_snapshots ? "+" : ""})`),
    table(["Name.grow", "Size.number", "Files.number.wide", "Taken.wide"], snapshots.map(snapshotRow)),
    more_snapshots && el("p.note", "There are more snapshots: ", el("code", "quarry snapshot list"), " shows all."),
  );
}

/** @param {Extent} extent */
function extentRow({ offset, len, kind, chunk, pool, pg, erasure, replicas }) {
  const places = replicas.map(({ disk, host, rack, role, state, fragment }) => {
    const notes = [rack && `rack ${rack}`, state !== "up" && state, role !== "complete" && role].filter(Boolean);
    const tone = state === "up" && role !== "complete" ? "busy" : toneOf(state);
    const note = notes.length > 0 && el("span.muted", `(${notes.join(", ")})`);
    const part = erasure ? `fragment ${fragment} of ${erasure}: ` : "";
    return el("li", el(`span.dot.${tone}`), el("span", `${part}disk ${disk} on ${host} `, note));
  });
  return [
    count(offset),
    bytes(len),
    chunk ?? NONE,
    pg === null ? NONE : `${pool}.${pg}`,
    kind === "inline" ? "Inline, on the metaservers" : el("ul.replicas", places),
  ];
}

/**
 * @param {Listing} listing
 * @param {Chunks} chunks
 * @param {boolean} later
 */
function chunksCard(listing, { extents, next }, later) {
  const headings = ["Offset.number", "Length.number.wide", "Chunk.wide", "PG.wide", "Replicas.grow"];
  return card(
    "Chunk locations",
    null,
    extents.length > 0 ? table(headings, extents.map(extentRow)) : empty("No data is stored here."),
    pager(listing, later, next !== null && `offset=${next}`),
  );
}
