// The users, and how full the quotas are.

/** @import { Page, Quota, Users } from "../types.js" */
import { get, poll } from "../api.js";
import { el, patch } from "../dom.js";
import { bytes, count, counted, NONE } from "../format.js";
import { bar, card, empty, failure, fillTone, pathLink, table } from "../widgets.js";

const REFRESH_MS = 10000;

/** @type {Page} */
export function usersPage(root, signal) {
  poll({
    signal,
    everyMs: REFRESH_MS,
    load: () => get("users"),
    show: (reply) => patch(root, usersCard(reply), quotasCard(reply)),
    fail: (error) => patch(root, card("Users", null, failure(error))),
  });
  return undefined;
}

/**
 * @param {(value: number) => string} format
 * @param {number} used
 * @param {number | null} limit
 */
function ofLimit(format, used, limit) {
  return limit === null ? format(used) : `${format(used)} of ${format(limit)}`;
}

/** @param {Quota} quota */
function fillBar({ percent }) {
  return bar(Math.min(100, percent), fillTone(percent), `${percent}% of the quota`);
}

/**
 * @param {number} shown
 * @param {number} total
 * @param {string} noun
 */
function summary(shown, total, noun) {
  return `${shown < total ? `The ${shown} fullest of ` : ""}${counted(total, noun)}`;
}

/** @param {Users} reply */
function usersCard({ all_users, users, user_count }) {
  const rows = users.map(({ name, uid, groups, admin, home }) => [
    el("strong", name),
    String(uid),
    [...(admin ? ["quarry-admin"] : []), ...groups].join(", ") || NONE,
    home ? ofLimit(bytes, home.bytes, home.bytes_limit) : "no quota",
    home && fillBar(home),
  ]);
  return card(
    all_users ? "Users" : "Your account",
    summary(users.length, user_count, "user"),
    table(["User", "Uid.number.wide", "Groups.grow", "Home.number", "Fill.wide"], rows),
    !all_users && el("p.note", "Only admins see other users and their quotas."),
  );
}

/** @param {Users} reply */
function quotasCard({ quotas, quota_count }) {
  const rows = quotas.map((quota) => [
    pathLink(quota.path),
    ofLimit(bytes, quota.bytes, quota.bytes_limit),
    ofLimit(count, quota.files, quota.files_limit),
    fillBar(quota),
  ]);
  const list = table(["Directory.grow", "Size.number", "Files.number.wide", "Fill.wide"], rows);
  const hint = "There are no quotas. An admin sets one with 'quarry quota set'.";
  return card("Quotas", summary(quotas.length, quota_count, "quota"), rows.length > 0 ? list : empty(hint));
}
