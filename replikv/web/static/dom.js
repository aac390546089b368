// DOM construction. Text from the cluster only goes into text nodes and attributes, so it is never parsed as HTML.

const SVG = "http://www.w3.org/2000/svg";

/** Create an element with attributes and children. Children that are false, null or undefined are skipped. */
export function element(name, attributes = {}, ...children) {
  return filled(document.createElement(name), attributes, children);
}

/** Like `element`, but create an SVG element. */
export function drawing(name, attributes = {}, ...children) {
  return filled(document.createElementNS(SVG, name), attributes, children);
}

function filled(made, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") made.addEventListener(name, value);
    else if (value === true) made.setAttribute(name, "");
    else if (value !== false && value != null) made.setAttribute(name, value);
  }
  made.append(...children.flat().filter((child) => child !== false && child != null));
  return made;
}

export const byId = (id) => document.getElementById(id);

const built = new WeakMap();

/** Rebuild an element's content only if its data has changed, which preserves the user's text selection. */
export function update(target, data, build) {
  const now = JSON.stringify(data);
  if (built.get(target) === now) return;
  built.set(target, now);
  target.replaceChildren(...[build(data)].flat().filter(Boolean));
}

/** Make `items` the list's children. Items that are already in place are not detached, which would drop the focus. */
export function arrange(list, items) {
  const wanted = new Set(items);
  for (const child of [...list.children]) if (!wanted.has(child)) child.remove();
  let following = list.firstElementChild;
  for (const item of items) {
    if (item === following) following = item.nextElementSibling;
    else list.insertBefore(item, following);
  }
}

/** Return a key handler that submits the form on Enter, for elements where browsers do not. Shift+Enter is left alone. */
export function saveOnEnter(applies) {
  return (event) => {
    const modified = event.shiftKey || event.ctrlKey || event.metaKey || event.altKey;
    if (event.key !== "Enter" || modified || event.isComposing || !applies()) return;
    event.preventDefault();
    event.currentTarget.form.requestSubmit();
  };
}

const ANNOUNCE_MS = 6000;
let announcement;

/** Briefly show the result of an action, and have screen readers read it out. */
export function announce(text) {
  clearTimeout(announcement);
  byId("result").replaceChildren(element("p", {}, text));
  announcement = setTimeout(() => byId("result").replaceChildren(), ANNOUNCE_MS);
}

const escaped = (found) => `\\u{${found.codePointAt(0).toString(16)}}`;

/** Escape the invisible characters in a name, which could otherwise make it look like a different name. */
export const visible = (text) => text.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, escaped);

/** Like `visible`, but for values: keep newlines and the zero-width joiners used by emoji and many scripts. */
export const readable = (text) => text.replace(/(?![\n\u200c\u200d])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, escaped);

export const count = (number) => number.toLocaleString("en");

export const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

/** Make a message from the server a sentence. Pass `capitalize = false` if it may start with a name. */
export function sentence(text, capitalize = true) {
  const start = capitalize ? text.replace(/^[a-z]+ /, (word) => word[0].toUpperCase() + word.slice(1)) : text;
  return /[.!?]$/.test(start.trim()) ? start.trim() : `${start.trim()}.`;
}

export const moment = (seconds) => (seconds ? new Date(seconds * 1000).toLocaleString() : null);

/** Describe an age using its largest unit. */
export const ago = (seconds) => (seconds < 60 ? "just now" : `${duration(seconds).split(" ", 2).join(" ")} ago`);

export function size(bytes) {
  const units = ["bytes", "kB", "MB", "GB"];
  let unit = 0;
  for (; bytes >= 1000 && unit < 3; unit += 1) bytes /= 1000;
  return `${unit && bytes < 10 ? bytes.toFixed(1) : Math.round(bytes)} ${units[unit]}`;
}

/** Format a duration using its two largest units. */
export function duration(seconds) {
  const units = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
  const first = units.findIndex(([length]) => seconds >= length);
  if (first < 0) return "0 s";
  let left = Math.floor(seconds);
  const words = units.slice(first, first + 2).map(([length, name]) => {
    const number = Math.floor(left / length);
    left -= number * length;
    return number ? `${number} ${name}` : "";
  });
  return words.filter(Boolean).join(" ");
}
