// The time that keys and settings have left. Only the leader knows it, so it is polled apart from the listings, which
// must load without a leader.

import { duration, element, update } from "./dom.js";
import { read } from "./server.js";

const LEASES_MAX = 100;

/** Maps lease IDs, as text, to their latest descriptions. */
let known = new Map();
let loading = false;

/** Return an element that shows how long a lease has left, and keeps itself current. */
export const timeLeft = (id) => element("span", { class: "expiry", "data-lease": id }, inWords(known.get(id)));

/** Return the checkbox with which an edit removes a TTL, and its label. */
export function permanentChoice(attributes = {}) {
  const box = element("input", { type: "checkbox", autocomplete: "off", ...attributes });
  return [box, element("label", { class: "permanent" }, box, "Make permanent")];
}

export async function refresh() {
  if (loading) return;
  const nodes = () => [...document.querySelectorAll("[data-lease]")];
  const nearest = nodes().map((node) => [distance(node), node.dataset.lease]).sort(([a], [b]) => a - b);
  const ids = [...new Set(nearest.map(([, id]) => id))].slice(0, LEASES_MAX);
  if (!ids.length) return;
  loading = true;
  const { leases } = await read("leases", { ids }).catch(() => ({ leases: [] }));
  loading = false;
  known = new Map(leases.map((lease) => [lease.id, lease]));
  for (const node of nodes()) update(node, inWords(known.get(node.dataset.lease)), (text) => text);
}

/** Return how far an element is from the middle of the window. */
const distance = (node) => Math.abs(node.getBoundingClientRect().top - innerHeight / 2);

function inWords(lease) {
  if (lease?.remaining_s == null) return "Has a TTL";
  if (lease.remaining_s === 0) return "Expired";
  return `Expires in ${duration(Math.ceil(lease.remaining_s))}${lease.key_lease ? "" : " unless renewed"}`;
}
