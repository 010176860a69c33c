// Numbers, times and modes as text. These functions do not use the document.

/** Shown in place of an unknown value. */
export const NONE = "–";

/**
 * Rounds to three significant digits below 100, and to an integer above.
 * @param {number} value
 */
function short(value) {
  return String(Number(value.toFixed(value < 10 ? 2 : value < 100 ? 1 : 0)));
}

/**
 * @param {number} value
 * @param {number} step
 * @param {string[]} units
 */
function scaled(value, step, units) {
  let rest = value;
  let unit = 0;
  while (Math.round(rest) >= step && unit < units.length - 1) {
    rest /= step;
    unit += 1;
  }
  return `${short(rest)}${units[unit]}`;
}

/** @param {number} value */
export function bytes(value) {
  return scaled(Math.round(value), 1024, [" B", " KiB", " MiB", " GiB", " TiB", " PiB", " EiB"]);
}

/** @param {number} value */
export function byteRate(value) {
  return `${bytes(value)}/s`;
}

/** @param {number} value */
export function rate(value) {
  return `${scaled(value, 1000, ["", "k", "M"])}/s`;
}

/** @param {number} microseconds */
export function latency(microseconds) {
  return scaled(microseconds, 1000, [" µs", " ms", " s"]);
}

/** @param {number} value */
export function count(value) {
  return value.toLocaleString("en-US");
}

/**
 * @param {number} value
 * @param {string} one
 */
export function counted(value, one, many = `${one}s`) {
  return `${count(value)} ${value === 1 ? one : many}`;
}

/**
 * The used share in percent, rounded down, so that only a full disk shows 100.
 * @param {{ used: number, total: number }} space
 */
export function fill({ used, total }) {
  return total > 0 ? Math.min(100, Math.floor((100 * used) / total)) : 0;
}

/**
 * A time span in its two largest units, such as "2 h 5 min".
 * @param {number} seconds
 */
export function duration(seconds) {
  const all = Math.max(0, Math.round(seconds));
  const parts = [
    { value: Math.floor(all / 86400), unit: "d" },
    { value: Math.floor(all / 3600) % 24, unit: "h" },
    { value: Math.floor(all / 60) % 60, unit: "min" },
    { value: all % 60, unit: "s" },
  ];
  const first = parts.findIndex(({ value }) => value > 0);
  if (first < 0) return "0 s";
  const shown = parts.slice(first, first + 2).filter(({ value }) => value > 0);
  return shown.map(({ value, unit }) => `${value} ${unit}`).join(" ");
}

/**
 * @param {number} at
 * @param {number} now The server's time, because the browser's clock may differ.
 */
export function ago(at, now) {
  const seconds = (now - at) / 1000;
  if (seconds < 2) return "just now";
  return `${duration(seconds < 60 ? seconds : seconds - (seconds % 60))} ago`;
}

/** @param {number} value */
function twoDigits(value) {
  return String(value).padStart(2, "0");
}

/**
 * The time of day in the browser's time zone.
 * @param {number} at
 */
export function clock(at) {
  const date = new Date(at);
  return [date.getHours(), date.getMinutes(), date.getSeconds()].map(twoDigits).join(":");
}

/**
 * The date and time in the browser's time zone.
 * @param {number} at
 */
export function dateTime(at) {
  const date = new Date(at);
  return `${date.getFullYear()}-${twoDigits(date.getMonth() + 1)}-${twoDigits(date.getDate())} ${clock(at)}`;
}

/**
 * Permissions as `ls -l` shows them, without the file type.
 * @param {number} mode
 */
export function permissions(mode) {
  const classes = ["s", "s", "t"].map((special, index) => {
    const bits = mode >> (6 - 3 * index);
    const [yes, no] = mode & (0o4000 >> index) ? [special, special.toUpperCase()] : ["x", "-"];
    return `${bits & 4 ? "r" : "-"}${bits & 2 ? "w" : "-"}${bits & 1 ? yes : no}`;
  });
  return classes.join("");
}

/** @param {string} text */
export function capitalized(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/**
 * An error message with a capital and a full stop.
 * @param {string} text
 */
export function sentence(text) {
  return capitalized(text).replace(/\.?$/, ".");
}

/**
 * Splits a line of `quarry status` after its last colon outside parentheses. The second part is usually the remedy.
 * This only decides which words are emphasized.
 * @param {string} line
 * @returns {[string, string]}
 */
export function reasonAndRemedy(line) {
  let depth = 0;
  let end = line.length;
  for (let index = 0; index < line.length; index += 1) {
    if (line[index] === "(") depth += 1;
    else if (line[index] === ")") depth -= 1;
    else if (depth === 0 && line.startsWith(": ", index)) end = index + 1;
  }
  return [line.slice(0, end), line.slice(end)];
}
