// Snapshot schedules, their backups, and checkpoints of the metadata.

/** @import { ApiError } from "../api.js" */
/** @import { Overview, Page, Replies, Schedule } from "../types.js" */
import { get, poll } from "../api.js";
import { el, patch } from "../dom.js";
import { bytes, capitalized, duration } from "../format.js";
import { badge, card, empty, facts, failure, lastKnown, lastKnownNote, message, pathLink, since } from "../widgets.js";

const REFRESH_MS = 10_000;

/** @type {Page} */
export function backupsPage(root, signal) {
  /** @type {Replies["schedules"] | undefined} */
  let reply;
  /** @type {ApiError | undefined} */
  let error;
  /** @type {Overview | undefined} */
  let overview;

  function render() {
    if (!overview) return;
    const body = error ? failure(error) : reply && scheduleList(reply, overview.at);
    patch(root, card("Snapshot and backup schedules", null, body), lastKnown(overview, checkpointsCard(overview)));
  }

  poll({
    signal,
    everyMs: REFRESH_MS,
    load: () => get("schedules"),
    show(latest) {
      reply = latest;
      error = undefined;
      render();
    },
    fail(cause) {
      error = cause;
      render();
    },
  });
  return (latest) => {
    overview = latest;
    render();
  };
}

/**
 * @param {Replies["schedules"]} reply
 * @param {number} now
 */
function scheduleList({ schedules, more }, now) {
  const none = "No directory that you may read has a schedule. Add one with 'quarry schedule add DIR --every 1d'.";
  const items = schedules.map((schedule) => scheduleItem(schedule, now));
  return [
    items.length > 0 ? el("ul.schedules", items) : empty(none),
    more && el("p.note", message("There are more schedules: 'quarry schedule list' shows all.")),
  ];
}

/**
 * A stored rule has `12m` for months, which people read as minutes.
 * @param {string} rule
 */
function retention(rule) {
  return rule.replace(/\b(\d+)m\b/, "$1mo");
}

/**
 * @param {Schedule} schedule
 * @param {number} now
 */
function scheduleItem(schedule, now) {
  const { cron, every_seconds, ran_at, backup, backed_up_at, failed } = schedule;
  const when = cron ? [el("code", cron), ` ${schedule.timezone}`] : `Every ${duration(every_seconds ?? 0)}`;
  return el(
    "li",
    el("h3", pathLink(schedule.path), badge(failed ? "failed" : schedule.paused ? "paused" : "active")),
    failed && el("p.alarm", capitalized(failed)),
    facts([
      ["Snapshots", when],
      ["Snapshots kept", retention(schedule.keep)],
      ["Last run", ran_at === null ? "Not yet" : since(ran_at, now)],
      ["Backup target", backup === null ? el("span.muted", "None") : el("span.name", backup)],
      backup !== null && ["Backups kept", retention(schedule.keep_backups ?? "All")],
      backup !== null && ["Backed up as of", backed_up_at === null ? "Not yet" : since(backed_up_at, now)],
    ]),
  );
}

/** @param {Overview} overview */
function checkpointsCard(overview) {
  const title = "Checkpoints of the metadata";
  const checkpoints = overview.status?.checkpoints;
  if (!checkpoints) return card(title, null, empty("The leader has not reported them."));
  const { newest, schedule } = checkpoints;
  if (!newest && !schedule) {
    const advice = "An admin schedules them with 'quarry metaserver checkpoint DIR --every 1h'.";
    return card(title, null, empty(`There is no checkpoint to restore if all metaservers are lost. ${advice}`));
  }
  return card(
    title,
    lastKnownNote(overview),
    schedule?.failure && el("p.alarm", `The last scheduled checkpoint failed: ${schedule.failure}`),
    facts([
      ["Schedule", schedule ? `Every ${duration(schedule.every_seconds)}` : "None"],
      schedule && ["Directory", el("span.name", schedule.dir)],
      ["Newest", newest ? since(Date.parse(newest.taken_at), overview.at) : "Not yet"],
      newest && ["Size", bytes(newest.bytes)],
      newest && [`File on metaserver ${newest.metaserver}`, el("span.name", newest.path)],
    ]),
  );
}
