// The entry point: login, navigation, and the polling of the overview that every page shows a part of.

/** @import { Overview, Page, Session } from "./types.js" */
import { ApiError, get, poll, post } from "./api.js";
import { byId, el, elWith, patch } from "./dom.js";
import { clock } from "./format.js";
import { fullBanner, shortBanner, unknownBanner } from "./health.js";
import { backupsPage } from "./pages/backups.js";
import { clientsPage } from "./pages/clients.js";
import { eventsPage } from "./pages/events.js";
import { filesPage } from "./pages/files.js";
import { overviewPage } from "./pages/overview.js";
import { serversPage } from "./pages/servers.js";
import { usersPage } from "./pages/users.js";
import { failure } from "./widgets.js";

const REFRESH_MS = 2000;

/** @typedef {{ name: string, title: string, open: Page }} Route */

/** @type {Route} */
const HOME = { name: "", title: "Overview", open: overviewPage };

/** @type {Route[]} */
const ROUTES = [
  HOME,
  { name: "servers", title: "Servers", open: serversPage },
  { name: "files", title: "Files", open: filesPage },
  { name: "users", title: "Users", open: usersPage },
  { name: "clients", title: "Clients", open: clientsPage },
  { name: "backups", title: "Backups", open: backupsPage },
  { name: "events", title: "Events", open: eventsPage },
];

/** @type {Session | undefined} */
let session;
/** @type {Overview | undefined} */
let overview;
/** @type {ApiError | undefined} Why the last request for the overview failed. */
let outage;
/** @type {ReturnType<Page>} */
let updatePage;
let route = HOME;
let sessionTasks = new AbortController();
let pageTasks = new AbortController();

function render() {
  if (!session) return;
  const banner = route === HOME ? fullBanner : shortBanner;
  patch(byId("health"), outage ? unknownBanner(outage, overview) : overview && banner(overview));
  byId("page").classList.toggle("stale", Boolean(outage));
  const level = outage ? "unknown" : overview?.health.level;
  const alarm = level && level !== "ok" && level !== "notice" ? `(${level}) ` : "";
  document.title = `${alarm}${route.title} · Quarry`;
  patch(
    byId("footer"),
    el("span", `Quarry ${session.version}`),
    el("span", `Cluster ${session.cluster}`),
    session.served_by !== null && el("span", `Served by metaserver ${session.served_by}`),
    overview && el("span", `Updated ${clock(overview.at)}`),
  );
  if (overview) updatePage?.(overview);
}

/** Opens the page that the address names. */
function navigate() {
  const [, name, rest = ""] = /^#\/([a-z]*)(.*)$/.exec(location.hash) ?? [];
  route = ROUTES.find((known) => known.name === name) ?? HOME;
  const tabs = ROUTES.map((known) =>
    elWith("a", { href: `#/${known.name}`, "aria-current": known === route ? "page" : null }, known.title),
  );
  patch(byId("tabs"), tabs);
  pageTasks.abort();
  pageTasks = new AbortController();
  byId("page").replaceChildren();
  updatePage = route.open(byId("page"), pageTasks.signal, rest);
  window.scrollTo(0, 0);
  render();
}

/** Stops all requests, and removes everything that the user was allowed to see. */
function clear() {
  sessionTasks.abort();
  pageTasks.abort();
  session = overview = outage = updatePage = undefined;
  for (const id of ["tabs", "account", "health", "page", "footer"]) byId(id).replaceChildren();
  byId("page").classList.remove("stale");
}

/** @param {ApiError} [error] Why the user is not logged in. */
function showLogin(error) {
  clear();
  document.title = "Log in · Quarry";
  const help = el(
    "section.card.login",
    el("h1", "Log in"),
    error && failure(error),
    el("p", "Run this command on a machine that has your client file, and open the link that it prints."),
    el("pre", el("code", "quarry dashboard")),
    el("p.muted", "A link works once, for five minutes. You will see only the files that you may read."),
  );
  byId("page").append(help);
}

async function logOut() {
  try {
    await post("logout", {});
    showLogin();
  } catch (error) {
    if (!(error instanceof ApiError)) throw error;
    if (error.status === 401) showLogin();
    else showLogin(new ApiError(400, `You are still logged in. Reload the page and try again: ${error.message}`));
  }
}

/** @param {Session} current */
function showDashboard(current) {
  session = current;
  const logout = elWith("button", { type: "button" }, "Log out");
  logout.addEventListener("click", logOut);
  const role = current.admin && current.user !== "admin" && el("span.muted", " (admin)");
  patch(byId("account"), el("span.user", current.user, role), current.login && logout);
  navigate();
  poll({
    signal: sessionTasks.signal,
    everyMs: REFRESH_MS,
    load: () => get("overview"),
    show(reply) {
      overview = reply;
      outage = undefined;
      render();
    },
    fail(error) {
      if (error.status === 401) return showLogin(error);
      outage = error;
      render();
    },
  });
}

/** The token of a login link, if the address is one. */
function loginToken() {
  return /^#login=(.*)$/.exec(location.hash)?.[1];
}

/** @param {string} token */
async function logIn(token) {
  try {
    await post("login", { token });
  } catch (error) {
    if (!(error instanceof ApiError) || error.status !== 401) throw error;
    // This browser may be the one that has used the link.
    return get("session").catch(() => Promise.reject(error));
  }
  return get("session");
}

function start() {
  clear();
  sessionTasks = new AbortController();
  const token = loginToken();
  if (token !== undefined) history.replaceState(null, "", "#/");
  poll({
    signal: sessionTasks.signal,
    everyMs: REFRESH_MS,
    once: true,
    load: () => (token === undefined ? get("session") : logIn(token)),
    show: showDashboard,
    fail(error) {
      if (error.transient) patch(byId("page"), failure(error));
      else showLogin(token === undefined && error.status === 401 ? undefined : error);
    },
  });
}

window.addEventListener("hashchange", () => (session && loginToken() === undefined ? navigate() : start()));
start();
