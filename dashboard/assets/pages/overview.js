// The first page: the state of the whole cluster.

/** @import { Child } from "../dom.js" */
/** @import { Disk, Host, Overview, Page, SpaceKind, Work } from "../types.js" */
/** @import { Tone } from "../widgets.js" */
import { liveCharts } from "../charts.js";
import { el, elWith, patch } from "../dom.js";
import { bytes, capitalized, count, counted, duration, fill, NONE } from "../format.js";
import { badge, bar, card, empty, fillTone, lastKnown, lastKnownNote, link, message, toneOf } from "../widgets.js";
import { watchEvents } from "./events.js";
import { noServers, rackName, raftCard } from "./servers.js";

const RECENT_EVENTS = 4;

/** In a larger cluster, the overview shows this many hosts, those with problems first. */
const MOST_HOSTS = 24;

/** @type {Page} */
export function overviewPage(root, signal) {
  const tiles = el("div.tiles");
  const charts = liveCharts(signal);
  const [disks, work, raft, events] = [el("div.slot"), el("div.slot"), el("div.slot"), el("div.slot")];
  const space = el("div.slot");
  const columns = el("div.columns", raft, events);
  root.append(tiles, charts.element, work, disks, space, columns);
  const updateEvents = watchEvents(signal, RECENT_EVENTS, (list) => {
    patch(events, card("Recent events", link("#/events", "All events"), list));
  });
  return (overview) => {
    const figures = [capacityTile, filesTile, redundancyTile, serversTile].map((build) => build(overview));
    patch(tiles, lastKnown(overview, ...figures));
    charts.advance(overview.at);
    patch(disks, lastKnown(overview, disksCard(overview)));
    patch(space, lastKnown(overview, spaceCard(overview)));
    patch(work, lastKnown(overview, workCard(overview)));
    patch(raft, raftCard(overview, false));
    updateEvents(overview);
    // Without a leader, only these two are current.
    columns.classList.toggle("first", !overview.has_leader);
  };
}

/**
 * @param {string} title
 * @param {string} figure
 * @param {string} unit
 * @param {...Child} details
 */
function tile(title, figure, unit = "", ...details) {
  return el("section.card.tile", el("h2", title), el("p.figure", figure, " ", el("span", unit)), ...details);
}

/**
 * A bar that is divided among several counts.
 * @param {{ tone: Tone, value: number }[]} parts
 */
function shares(parts) {
  const spans = parts.map(({ tone, value }) => value > 0 && elWith(`span.${tone}`, { style: `flex-grow: ${value}` }));
  return elWith("div.shares", { "aria-hidden": "true" }, spans);
}

/** @param {Overview} overview */
function capacityTile({ capacity }) {
  if (!capacity || capacity.total === 0) return tile("Capacity", NONE);
  const percent = fill(capacity);
  return tile(
    "Capacity",
    bytes(capacity.used),
    `of ${bytes(capacity.total)} used`,
    bar(percent, fillTone(percent), "Used capacity"),
    el("p.muted", `${percent}% full, space for ${bytes(capacity.writable)} of files.`),
  );
}

/** @type {[SpaceKind, string][]} */
const SPACE_KINDS = [
  ["live", "live"],
  ["undelete", "undelete"],
  ["snapshots", "snapshots"],
  ["overwritten", "overwritten"],
  ["garbage", "waiting for collection"],
  ["other", "other"],
  ["trash", "trash (counts as free)"],
];

/** @param {Overview} overview */
function spaceCard({ status }) {
  const space = status?.space;
  if (!space) return card("Used space", null, el("p.muted", NONE));
  const kinds = SPACE_KINDS.map(([kind, label]) => `${bytes(space[kind])} ${label}`);
  const classes = Object.entries(space.classes);
  const notes = [
    ...classes.map(([name, { used, total }]) => `Class ${name}: ${bytes(used)} of ${bytes(total)} used.`),
    ...space.pools.map(({ name, available }) => `Pool ${name} has space for ${bytes(available)} of files.`),
    ...space.unmeasured_shards.map((shard) => `Shard ${shard} is not measured and counts as other.`),
  ];
  if (space.sampled) notes.push(`Estimated from a sample, ${duration(space.measured_ms_ago / 1000)} ago.`);
  return card("Used space", null, el("p", `${kinds.join(", ")}.`), el("p.muted", notes.join(" ")));
}

/** @param {Overview} overview */
function filesTile({ capacity }) {
  if (!capacity) return tile("Files", NONE);
  const { files, file_bytes, directories } = capacity;
  const detail =
    files === 0
      ? message("Store the first with 'quarry put'.")
      : `${bytes(file_bytes)} in ${counted(directories, "directory", "directories")}.`;
  return tile("Files", count(files), "", el("p.muted", detail));
}

/** @param {Overview} overview */
function redundancyTile({ status, capacity }) {
  const pools = status?.pools ?? [];
  const used = pools.filter((pool) => pool.in_use);
  const groups = (used.length > 0 ? used : pools).flatMap((pool) =>
    pool.groups_by_copies.map((value, copies) => ({ value, copies, wanted: pool.replicas, erasure: pool.erasure })),
  );
  // Groups that lack something come last, also if they have more left than the whole groups of another pool.
  const present = groups
    .filter(({ value }) => value > 0)
    .sort((a, b) => Number(a.copies < a.wanted) - Number(b.copies < b.wanted) || b.copies - a.copies);
  const worst = present.at(-1);
  if (!worst || !capacity) return tile("Redundancy", NONE);
  const parts = present.map(({ value, copies, wanted }) => {
    /** @type {Tone} */
    const tone = copies >= wanted ? "good" : copies > 1 ? "warning" : "critical";
    return { tone, value };
  });
  const all = present.reduce((sum, { value }) => sum + value, 0);
  const where = worst.value === all ? "all" : `${count(worst.value)} of`;
  // The first k fragments count as one replica.
  const more = worst.erasure ? parseInt(worst.erasure, 10) - 1 : 0;
  const up = worst.erasure && worst.copies === 0 ? `under ${more + 1}` : worst.copies + more;
  return tile(
    "Redundancy",
    `${up} of ${worst.wanted + more}`,
    worst.erasure ? "fragments up" : "replicas up",
    shares(parts),
    el("p.muted", `In ${where} ${counted(all, "placement group")}.`),
  );
}

/** @param {Host} host */
function disksOf(host) {
  return host.servers.flatMap((server) => server.disks).filter((disk) => disk.state !== "replaced");
}

/** @param {Disk} disk */
function serves(disk) {
  return disk.state === "up" || disk.state === "draining";
}

/** @param {Overview} overview */
function serversTile({ racks, status }) {
  if (!status) return tile("Dataservers", NONE);
  const hosts = racks.flatMap((rack) => rack.hosts);
  const servers = hosts.flatMap((host) => host.servers);
  const disks = hosts.flatMap(disksOf);
  /** @type {Tone[]} */
  const tones = ["good", "neutral", "warning", "critical"];
  const parts = tones.map((tone) => ({ tone, value: servers.filter(({ state }) => toneOf(state) === tone).length }));
  return tile(
    "Dataservers",
    `${servers.filter(({ state }) => state === "up").length} of ${servers.length}`,
    "servers up",
    shares(parts),
    el("p.muted", `${count(disks.filter(serves).length)} of ${counted(disks.length, "disk")} up.`),
  );
}

/** @param {Disk} disk */
function diskChip(disk) {
  const percent = fill(disk);
  const up = disk.state === "up";
  const usage = disk.total > 0 ? `${bytes(disk.used)} of ${bytes(disk.total)} used` : "no report";
  const title = `Disk ${disk.disk}, ${disk.path}: ${disk.state}, ${usage}`;
  const selector = up ? `span.disk.${fillTone(percent)}` : `span.disk.unusual.${toneOf(disk.state)}`;
  return elWith(selector, { title, style: `--fill: ${serves(disk) ? percent : 0}%` }, up ? `${percent}%` : disk.state);
}

/** @param {Overview} overview */
function disksCard(overview) {
  const all = overview.racks.flatMap((rack) => rack.hosts);
  /** @param {Host} host */
  const fine = (host) => Number(disksOf(host).every((disk) => disk.state === "up"));
  const ranked = [...all].sort((a, b) => fine(a) - fine(b) || fill(b) - fill(a));
  const shown = new Set(ranked.slice(0, MOST_HOSTS));
  const racks = overview.racks.map((rack) => {
    const hosts = rack.hosts.filter((host) => shown.has(host));
    const rows = hosts.map((host) => el("div.host", el("span", host.host), el("div", disksOf(host).map(diskChip))));
    const heading = el("h3", rackName(rack), el("span.muted", `${fill(rack)}% of ${bytes(rack.total)}`));
    return hosts.length > 0 && el("div.rack", heading, rows);
  });
  const omitted = `Showing ${shown.size} of ${count(all.length)} hosts: those with problems, then the fullest.`;
  return card(
    "Racks, hosts and disks",
    lastKnownNote(overview) || link("#/servers", "Details"),
    all.length === 0 ? noServers(overview) : el("div.racks", racks),
    shown.size < all.length && el("p.note", omitted),
  );
}

/** @param {Work} work */
function workItem({ title, state, text, percent, seconds_left }) {
  const progress = [percent !== null && `${percent}%`, seconds_left !== null && `${duration(seconds_left)} left`];
  return el(
    "li",
    el("div.heading", el("h3", title, badge(state)), el("span", progress.filter(Boolean).join(" · "))),
    percent !== null && bar(percent, toneOf(state), `${title} progress`),
    el("p.muted", message(capitalized(text))),
  );
}

/** @param {Overview} overview */
function workCard(overview) {
  const items = overview.work.map(workItem);
  const body = items.length > 0 ? el("ul.work", items) : empty("Unknown until there is a leader.");
  return card("Background work", lastKnownNote(overview), body);
}
