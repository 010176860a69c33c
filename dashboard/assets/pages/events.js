// Recent events.

/** @import { ApiError } from "../api.js" */
/** @import { Child } from "../dom.js" */
/** @import { ClusterEvent, Overview, Page } from "../types.js" */
import { get, poll } from "../api.js";
import { el, elWith, patch } from "../dom.js";
import { card, empty, failure, message, since } from "../widgets.js";

const REFRESH_MS = 4000;

/** @type {Page} */
export function eventsPage(root, signal) {
  return watchEvents(signal, Number.POSITIVE_INFINITY, (list) => patch(root, card("Events", "Newest first", list)));
}

/**
 * Passes a list of the newest events to `show`, whenever they or the time change.
 * @param {AbortSignal} signal
 * @param {number} limit
 * @param {(list: Child[]) => void} show
 * @returns {(overview: Overview) => void}
 */
export function watchEvents(signal, limit, show) {
  /** @type {ClusterEvent[] | undefined} */
  let events;
  /** @type {ApiError | undefined} */
  let error;
  let now = 0;

  /** @param {ClusterEvent} event */
  function item({ at, level, text }) {
    const dot = elWith(`span.dot.${level === "info" ? "neutral" : level}`, { role: "img", "aria-label": level });
    return el("li", dot, el("span", message(text)), since(at, now));
  }

  function render() {
    const items = events?.slice(0, limit).map(item);
    const list = items && (items.length > 0 ? el("ul.events", items) : empty("Nothing has happened yet."));
    if (now > 0) show([list ?? (error && failure(error))]);
  }

  poll({
    signal,
    everyMs: REFRESH_MS,
    load: () => get("events"),
    show(reply) {
      events = reply.events;
      render();
    },
    fail(cause) {
      error = cause;
      render();
    },
  });
  return (overview) => {
    now = overview.at;
    render();
  };
}
