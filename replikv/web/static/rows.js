// Table rows for keys and for changes to keys.

import { count, element, readable, size, visible } from "./dom.js";
import { timeLeft } from "./expiry.js";

export const addressOf = (key) => `#key=${encodeURIComponent(key)}`;

export function rowHead() {
  const names = ["Key", "Value", "Revision"].map((name) => element("small", {}, name));
  return element("div", { class: "row head" }, names);
}

export function keyRow(found) {
  return element(
    "a",
    { class: "row", href: addressOf(found.key) },
    element("span", { class: "name" }, visible(found.key) || "(the empty key)", found.lease_id && timeLeft(found.lease_id)),
    valueOf(found),
    element("small", {}, count(found.revision)),
  );
}

/** Render the value, or the reason the key no longer has one. */
export function valueOf({ kind, value, bytes, released }) {
  if (kind === "put") {
    return value === undefined
      ? element("span", { class: "gone" }, size(bytes))
      : element("span", { class: "value" }, readable(value));
  }
  // The map does not record whether a lease was revoked or expired.
  return element("span", { class: "gone" }, released ? "released" : kind === "expire" ? "lease ended" : "deleted");
}
