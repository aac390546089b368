// Formatting of settings' values, bounds and authors.
// Values arrive as JSON text. Only strings are ever parsed, because JavaScript would round large or precise numbers.

import { count, element, readable, visible } from "./dom.js";

const LINE_MAX = 60;
const BLOCK_MAX = 10_000;

const CHANNELS = {
  cli: "command line",
  dashboard: "dashboard",
  gateway: "gateway",
  process: "application",
  lease: "lease expired",
};

/** Return the text of a JSON string or of a tagged number, such as a huge integer. Return any other JSON unchanged. */
export function unquoted(json) {
  const [, tag, sign, text] = /^\{"\$(int|float)": ?"(-?)(\w+)"\}$/.exec(json) ?? [];
  if (tag) return sign + (tag === "int" ? BigInt(text) : text);
  return json.startsWith('"') ? JSON.parse(json) : json;
}

/** Describe a value in plain words. */
export function inWords(json) {
  return { true: "On", false: "Off", null: "None", '""': "(empty)" }[json] ?? readable(unquoted(json));
}

/** Describe a value in one short line. */
export const brief = (json) => shortened(inWords(json).replaceAll("\n", " "), LINE_MAX);

const shortened = (text, length) => (text.length > length ? `${text.slice(0, length)}…` : text);

/** Render a value inline if it is short, and as a scrolling block otherwise. */
export function valueNode(json) {
  const text = inWords(json);
  const long = text.length > LINE_MAX || text.includes("\n");
  return element("bdi", long ? { class: "literal long", tabindex: 0 } : { class: "literal" }, shortened(text, BLOCK_MAX));
}

/** Render the old or new state in a history record. */
export function stateNode(state) {
  if (state?.value !== undefined) return valueNode(state.value);
  const omitted = { secret: "a secret value", "too large": "a value too large to record" };
  return element("em", {}, state === null ? "not set" : (omitted[state.omitted] ?? "an unknown value"));
}

/** Spread long JSON over several lines, without changing any of its tokens. */
export function indented(json) {
  if (json.length <= LINE_MAX) return json;
  let depth = 0;
  const newline = (step) => `\n${"  ".repeat((depth += step))}`;
  return json.replace(/"(?:[^"\\]|\\.)*"|\[\]|\{\}|[[\]{}]|,\s*/g, (token) => {
    if (token === "[" || token === "{") return token + newline(1);
    if (token === "]" || token === "}") return newline(-1) + token;
    return token.startsWith(",") ? `,${newline(0)}` : token;
  });
}

/** Describe a setting's bounds, as a list of phrases. */
export function boundsInWords({ bounds, kind }) {
  const given = Object.fromEntries(Object.entries(bounds).map(([name, json]) => [name, visible(unquoted(json))]));
  const unit = (length) => ` ${kind === "json" ? "item" : "character"}${length === "1" ? "" : "s"}`;
  const range = (low, high, suffix = () => "") =>
    low && high ? `${low} to ${high}${suffix(high)}` : low ? `at least ${low}${suffix(low)}` : high && `at most ${high}${suffix(high)}`;
  return [
    given.gt && `more than ${given.gt}`,
    range(given.ge, given.le),
    given.lt && `less than ${given.lt}`,
    given.multiple_of && `a multiple of ${given.multiple_of}`,
    range(given.min_length, given.max_length, unit),
    given.pattern && `must match ${given.pattern}`,
  ].filter(Boolean);
}

/** Say who made the change in a history record, and through which channel. */
export function authorOf({ author, via }) {
  const channel = CHANNELS[via] ?? via;
  return visible(`${author ?? "an unknown author"}${channel ? ` (${channel})` : ""}`);
}

/** List names, abbreviating a long list. */
export function listed(names, most = 3) {
  const rest = names.length - most;
  return names.slice(0, most).map(visible).join(", ") + (rest > 0 ? ` and ${count(rest)} more` : "");
}
