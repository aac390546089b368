// A line for a key, or for a change of one.

import { count, element, readable, size, visible } from "./dom.js";

export const addressOf = (key) => `#key=${encodeURIComponent(key)}`;

export function rowHead() {
  const names = ["Key", "Value", "Revision"].map((name) => element("small", {}, name));
  return element("div", { class: "row head" }, names);
}

export function keyRow(found) {
  return element(
    "a",
    { class: "row", href: addressOf(found.key) },
    element("span", { class: "name" }, visible(found.key) || "(the empty key)"),
    valueOf(found),
    element("small", {}, count(found.revision)),
  );
}

/** The value, or what happened to the key instead. */
export function valueOf({ kind, value, bytes, released }) {
  if (kind === "put") {
    return value === undefined
      ? element("span", { class: "gone" }, size(bytes))
      : element("span", { class: "value" }, readable(value));
  }
  // The map does not record whether a lease was given back or has run out.
  return element("span", { class: "gone" }, released ? "released" : kind === "expire" ? "lease ended" : "deleted");
}
