// The metaservers, the dataservers with their disks, and the pools.

/** @import { Disk, Host, Overview, Page, Rack, Server } from "../types.js" */
import { el, patch } from "../dom.js";
import { bytes, capitalized, count, counted, duration, fill, NONE } from "../format.js";
import { badge, bar, card, empty, fillTone, lastKnown, lastKnownNote, table } from "../widgets.js";

/** @type {Page} */
export function serversPage(root) {
  return (overview) => {
    const racks = overview.racks.map((rack) => rackCard(rack, overview));
    if (racks.length === 0) racks.push(card("Dataservers", null, noServers(overview)));
    const cards = [...shardCards(overview), ...racks, ...poolCards(overview)];
    patch(root, raftCard(overview, true), lastKnown(overview, ...cards));
  };
}

/** @param {Overview} overview */
export function noServers({ status }) {
  if (!status) return empty("Unknown until there is a leader.");
  return empty("No dataserver has registered. Start one with 'quarry dataserver run'.");
}

/** @param {Rack} rack */
export function rackName({ zone, rack }) {
  const name = rack ? `Rack ${rack}` : "No rack label";
  return zone ? `${name}, zone ${zone}` : name;
}

/** @param {number | null} value */
function countOrNone(value) {
  return value === null ? NONE : count(value);
}

/**
 * The Raft group.
 * @param {Overview} overview
 * @param {boolean} detailed
 */
export function raftCard({ raft }, detailed) {
  const rows = raft.members.map((member) => [
    String(member.server),
    [badge(member.role), !member.votes && el("p.remark", "Does not vote")],
    [member.address, detailed && member.error && el("p.remark", capitalized(member.error))],
    countOrNone(member.term),
    countOrNone(member.applied),
    countOrNone(member.lag),
    member.version ?? NONE,
  ]);
  const headings = ["ID", "Role", "Address.grow", "Term.number.wide", "Applied.number.wide", "Lag.number"];
  if (detailed) headings.push("Version.wide");
  const tenure = raft.leads_for_ms === null ? "" : ` for ${duration(raft.leads_for_ms / 1000)}`;
  const summary = raft.leader === null ? "No leader" : `Metaserver ${raft.leader} has led${tenure}`;
  return card("Raft group", summary, table(headings, rows));
}

/** @param {Overview} overview */
function shardCards(overview) {
  if (!overview.status?.shards) return [];
  const rows = overview.status.shards.map((shard) => [
    String(shard.shard),
    shard.leader === null ? el("span.alarm", "No leader") : `Metaserver ${shard.leader}`,
    shard.members.join(", "),
    ...[shard.files, shard.directories, shard.sessions].map(countOrNone),
  ]);
  const figures = ["Files.number", "Directories.number.wide", "Sessions.number.wide"];
  const shards = table(["Shard", "Leader", "Members.grow", ...figures], rows);
  return [card("Metadata shards", lastKnownNote(overview), shards)];
}

/**
 * @param {Host} host
 * @param {Server} server
 */
function serverHeading(host, server) {
  const silence = server.heard_ms_ago === null ? "" : ` for ${duration(server.heard_ms_ago / 1000)}`;
  const details = [`dataserver ${server.server}`, server.address, server.version].filter(Boolean);
  return [
    el("strong", host.host),
    server.maintenance && badge("maintenance"),
    el("span.muted", details.join(" · ")),
    server.state !== "up" && el("span.alarm", `No heartbeat${silence}`),
  ];
}

/** @param {Disk} disk */
function diskCells(disk) {
  const percent = fill(disk);
  const tone = disk.state === "up" || disk.state === "draining" ? fillTone(percent) : "neutral";
  const reported = disk.total > 0;
  return [
    `Disk ${disk.disk}`,
    [
      badge(disk.state),
      disk.out_in_ms !== null && el("p.remark", `Rebuild in ${duration(disk.out_in_ms / 1000)}`),
      disk.failed && el("p.remark", capitalized(disk.failed)),
    ],
    reported ? el("div.gauge", bar(percent, tone, `Fill of disk ${disk.disk}`), el("span", `${percent}%`)) : NONE,
    reported ? `${bytes(disk.used)} of ${bytes(disk.total)}` : NONE,
    reported ? count(disk.chunks) : NONE,
    count(disk.groups),
    el("span.name.muted", disk.path),
  ];
}

/**
 * @param {Rack} rack
 * @param {Overview} overview
 */
function rackCard(rack, overview) {
  const rows = rack.hosts.flatMap((host) =>
    host.servers.flatMap((server) => [{ group: serverHeading(host, server) }, ...server.disks.map(diskCells)]),
  );
  const sizes = ["Used.number.wide", "Chunks.number.wide", "PGs.number.wide"];
  const disks = table(["Disk", "State", "Fill", ...sizes, "Directory.wide"], rows);
  disks.classList.add("disks");
  const summary = `${counted(rack.hosts.length, "host")}, ${bytes(rack.used)} of ${bytes(rack.total)} used`;
  return card(rackName(rack), lastKnownNote(overview) || summary, disks);
}

/** @param {Overview} overview */
function poolCards(overview) {
  if (!overview.status) return [];
  const rows = overview.status.pools.map((pool) => [
    `${pool.pool} ${pool.name}`,
    pool.erasure ? `erasure ${pool.erasure}` : count(pool.replicas),
    ...[pool.pg_count, pool.clean, pool.filling, pool.degraded, pool.unwritable].map(count),
  ]);
  const states = ["Clean.number", "Backfilling.number", "Degraded.number.wide", "Unwritable.number.wide"];
  const pools = table(["Pool", "Replicas.number.wide", "PGs.number", ...states], rows);
  return [card("Pools and placement groups", lastKnownNote(overview), pools)];
}
