// The banner with the cluster's health.

/** @import { ApiError } from "./api.js" */
/** @import { Child } from "./dom.js" */
/** @import { Overview } from "./types.js" */
/** @import { Tone } from "./widgets.js" */
import { el, elWith } from "./dom.js";
import { capitalized, clock, reasonAndRemedy, sentence } from "./format.js";
import { link, message } from "./widgets.js";

/** Further lines are folded, so that a failed rack does not push everything else off the screen. */
const UNFOLDED_LINES = 5;

/** @type {Record<Overview["health"]["level"], Tone>} */
const TONES = { ok: "good", notice: "good", warning: "warning", critical: "critical" };

/**
 * @param {Tone} tone
 * @param {string} headline
 * @param {...Child} details
 */
function banner(tone, headline, ...details) {
  const symbol = elWith("span.symbol", { "aria-hidden": "true" });
  return el(`section.health.${tone}`, symbol, el("div", el("h1", message(headline)), ...details));
}

/**
 * @param {string} kind
 * @param {string} text
 */
function line(kind, text) {
  const [reason, remedy] = reasonAndRemedy(capitalized(text));
  return el(`li.${kind}`, el("span.reason", message(reason)), message(remedy));
}

/**
 * The health in one sentence, followed by its reasons and their remedies.
 * @param {Overview} overview
 */
export function fullBanner({ health }) {
  const problems = health.problems.map((text) => line("problem", text));
  const lines = [...problems, ...health.notices.map((text) => line("notice", text))];
  const folded = lines.splice(UNFOLDED_LINES);
  return banner(
    TONES[health.level],
    health.sentence,
    lines.length > 0 && el("ul", lines),
    folded.length > 0 && el("details", el("summary", `${folded.length} more`), el("ul", folded)),
  );
}

/**
 * The sentence alone, and only if something is wrong. For the pages other than the overview.
 * @param {Overview} overview
 */
export function shortBanner({ health }) {
  if (TONES[health.level] === "good") return null;
  const element = banner(TONES[health.level], health.sentence, link("#/", "Reasons and remedies"));
  element.classList.add("short");
  return element;
}

/**
 * Replaces the health while the server does not report it, because an old "healthy" would mislead.
 * @param {ApiError} error
 * @param {Overview | undefined} last
 */
export function unknownBanner(error, last) {
  const advice = " If this lasts, run 'quarry status', or 'quarry dashboard' for a link to another metaserver.";
  const age = last && ` The figures below are from ${clock(last.at)}.`;
  const cause = sentence(error.message);
  return banner("neutral", "The cluster's health is unknown.", el("p", message(cause), age, message(advice)));
}
