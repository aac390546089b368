// Key search. It runs on the server, so the size of the map does not affect the browser.

import { byId, counted, element, update, visible } from "./dom.js";
import { keyRow, rowHead } from "./rows.js";
import { read } from "./server.js";
import * as settings from "./settings.js";

const PAGE = 25;
const MORE = 100;
const FOLLOWED = 500;
const TYPING_MS = 150;
const SUGGESTED = 5;

let text = "";
let found = [];
let next = null;
/** Incremented for each search, so that responses to earlier searches can be ignored. */
let search = 0;
/** Whether the last search was fast enough to repeat whenever the map changes. */
let quick = true;

export const isInternal = (key) => key.startsWith("_replikv/");

/** Whether the user has asked to see replikv's own keys. */
export const showsInternal = () => byId("internal").checked || text.toLowerCase().includes("_replikv");

/** `internalChanged` is called when the user shows or hides the internal keys. */
export function begin(internalChanged) {
  let typing;
  byId("search").addEventListener("input", (event) => {
    clearTimeout(typing);
    text = event.target.value;
    suggestSettings();
    typing = setTimeout(() => collect([], "", PAGE), TYPING_MS);
  });
  byId("internal").addEventListener("change", () => {
    collect([], "", PAGE);
    internalChanged();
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
      const limit = Math.min(wanted - keys.length, FOLLOWED);
      const answer = await read("keys", { text, start, limit, internal: Number(showsInternal()) });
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
  const number = counted(keys.length, suggestSettings() ? "stored key" : "key");
  byId("found").textContent = searching ? "Searching…" : start === null ? number : `the first ${number}`;
  byId("more").hidden = start === null || searching;
}

/** Link to the settings that match the search but are not among the keys found. Return whether there are any. */
export function suggestSettings() {
  const listed = new Set(found.map((each) => each.key));
  const rows = text.trim() ? settings.matching(text).filter((row) => !listed.has(row.key)) : [];
  const link = ([key, stored]) =>
    element(
      "a",
      { class: "row", href: settings.addressOf(key) },
      element("span", { class: "name" }, visible(key)),
      element("span", { class: "gone" }, stored ? "set" : "not set"),
    );
  const data = [rows.length, rows.slice(0, SUGGESTED).map((row) => [row.key, row.stored])];
  update(byId("suggested"), data, ([number, first]) =>
    number > 0 && [element("p", { class: "note" }, `${counted(number, "matching setting")} in the Settings panel`), ...first.map(link)],
  );
  return rows.length > 0;
}
