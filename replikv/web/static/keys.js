// Key search. It runs on the server, so the size of the map does not affect the browser.

import { byId, count, update } from "./dom.js";
import { keyRow, rowHead } from "./rows.js";
import { read } from "./server.js";

const PAGE = 25;
const MORE = 100;
const FOLLOWED = 500;
const TYPING_MS = 150;

let text = "";
let found = [];
let next = null;
/** Incremented for each search, so that responses to earlier searches can be ignored. */
let search = 0;
/** Whether the last search was fast enough to repeat whenever the map changes. */
let quick = true;

export function begin() {
  let typing;
  byId("search").addEventListener("input", (event) => {
    clearTimeout(typing);
    text = event.target.value;
    typing = setTimeout(() => collect([], "", PAGE), TYPING_MS);
  });
  byId("more").addEventListener("click", () => collect(found, next, found.length + MORE));
}

/** Repeat the search after the map has changed. */
export async function refresh() {
  if (quick && found.length <= FOLLOWED) await collect([], "", Math.max(PAGE, found.length));
}

/** Fetch keys from `start` until there are `wanted` keys or none are left. A large map takes several requests. */
async function collect(known, start, wanted) {
  search += 1;
  const own = search;
  let rounds = 0;
  let keys = known;
  try {
    do {
      const answer = await read("keys", { text, start, limit: Math.min(wanted - keys.length, FOLLOWED) });
      if (own !== search) return;
      rounds += 1;
      keys = [...keys, ...answer.found];
      start = answer.next;
      if (rounds > 1 || start === null || keys.length >= wanted) show(keys, start, wanted);
    } while (start !== null && keys.length < wanted);
    quick = rounds === 1;
  } catch {
    // The page already reports that the peer is unreachable, and calls refresh() once it is back.
  }
}

function show(keys, start, wanted) {
  found = keys;
  next = start;
  update(byId("keys"), keys, (rows) => rows.length > 0 && [rowHead(), ...rows.map(keyRow)]);
  const searching = start !== null && keys.length < wanted;
  const number = `${count(keys.length)} ${keys.length === 1 ? "key" : "keys"}`;
  byId("found").textContent = searching ? "Searching…" : start === null ? number : `the first ${number}`;
  byId("more").hidden = start === null || searching;
}
