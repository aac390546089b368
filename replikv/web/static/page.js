// Polls for updates every second while the page is visible, and keeps retrying if the peer or dashboard server is down.

import { byId, duration, element, update, visible } from "./dom.js";
import * as jobs from "./jobs.js";
import * as key from "./key.js";
import * as keys from "./keys.js";
import { show } from "./overview.js";
import { read, Refused } from "./server.js";

const EVERY_MS = 1000;
const KEYS_EVERY_MS = 2000;

let revision = -1;
let listed = { revision: -1, at: 0 };
let seen = null;
let timer;

async function look() {
  clearTimeout(timer);
  try {
    const found = await read("overview");
    seen = Date.now();
    present(found);
  } catch (error) {
    missing(error);
  }
  if (!document.hidden) timer = setTimeout(look, EVERY_MS);
}

function present(found) {
  document.body.classList.remove("away");
  byId("shown").hidden = false;
  byId("live").textContent = "live";
  show(found);
  jobs.show(found);
  const now = found.status.revision;
  const all = now - revision <= found.changes.length && now >= revision; // false if changes were missed
  const changed = found.changes.filter((each) => each.revision > revision).map((each) => each.key);
  key.refresh(found.writable, (name) => now !== revision && (!all || changed.includes(name)));
  revision = now;
  if (now !== listed.revision && Date.now() - listed.at >= KEYS_EVERY_MS) {
    listed = { revision: now, at: Date.now() };
    keys.refresh();
  }
}

function missing(error) {
  const reason = error instanceof Refused ? error.message : "The dashboard server is not responding. Restart it with: replikv page";
  const since = seen === null ? "" : ` The data below is ${duration((Date.now() - seen) / 1000)} old.`;
  document.body.classList.add("away");
  document.title = "(!) replikv";
  byId("live").textContent = "reconnecting";
  update(byId("health"), `${reason}.${since}`, (words) => element("p", { class: "bad" }, visible(words)));
}

document.addEventListener("visibilitychange", () => document.hidden || look());
jobs.begin();
keys.begin();
key.begin();
look();
