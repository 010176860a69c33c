// The clients that are connected to the leader, and the gateways.

/** @import { Clients, Page } from "../types.js" */
import { get, poll } from "../api.js";
import { el, patch } from "../dom.js";
import { count, counted, duration, NONE, rate } from "../format.js";
import { card, empty, failure, table } from "../widgets.js";

const REFRESH_MS = 4000;

/** @typedef {Clients["clients"][number]} Client */

/** @type {Page} */
export function clientsPage(root, signal) {
  /** @type {Map<number, Client>} The previous reply, by connection. */
  let before = new Map();
  poll({
    signal,
    everyMs: REFRESH_MS,
    load: () => get("clients"),
    show(reply) {
      patch(root, clientsCard(reply, before), gatewaysCard(reply));
      before = new Map(reply.clients.map((client) => [client.id, client]));
    },
    fail: (error) => patch(root, card("Clients", null, failure(error))),
  });
  return undefined;
}

/**
 * @param {Client} client
 * @param {Client | undefined} earlier
 */
function requestRate(client, earlier) {
  // A new leader reuses the ids of connections.
  if (earlier?.address !== client.address || client.connected_ms <= earlier.connected_ms) return NONE;
  return rate((1000 * Math.max(0, client.requests - earlier.requests)) / (client.connected_ms - earlier.connected_ms));
}

/**
 * @param {Clients} reply
 * @param {Map<number, Client>} before
 */
function clientsCard({ total, all_users, clients }, before) {
  const rows = clients.map((client) => [
    el("strong", client.user),
    client.kind,
    client.address,
    client.version ?? NONE,
    duration(client.connected_ms / 1000),
    count(client.requests),
    requestRate(client, before.get(client.id)),
  ]);
  const figures = ["Connected for.number.wide", "Requests.number.wide", "Rate.number"];
  const list = table(["User", "Kind", "Address.grow", "Version.wide", ...figures], rows);
  const shown = clients.length < total && all_users ? `The ${clients.length} busiest of ` : "";
  return card(
    all_users ? "Clients" : "Your clients",
    `${shown}${counted(all_users ? total : clients.length, "connection")}`,
    rows.length > 0 ? list : empty("No client is connected. Mounts and running commands appear here."),
    !all_users && el("p.note", "Only admins see the clients of other users."),
  );
}

/** @param {Clients} reply */
function gatewaysCard({ gateways }) {
  const rows = gateways.map(({ protocol, host, address }) => [protocol.toUpperCase(), host, address]);
  return rows.length > 0 && card("Gateways", null, table(["Protocol", "Host", "Address.grow"], rows));
}
