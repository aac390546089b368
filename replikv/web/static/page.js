// Polls for updates every second while the page is visible, and keeps retrying if the peer or dashboard server is down.

import { explained, needsLogin, remember } from "./access.js";
import { byId, duration, element, update, visible } from "./dom.js";
import * as expiry from "./expiry.js";
import * as jobs from "./jobs.js";
import * as key from "./key.js";
import * as keys from "./keys.js";
import { show } from "./overview.js";
import * as presses from "./presses.js";
import { read } from "./server.js";
import * as settings from "./settings.js";

const EVERY_MS = 1000;
const KEYS_EVERY_MS = 2000;

let revision = -1;
let listed = { revision: -1, at: 0 };
let seen = null;
let timer;
/** Incremented for each poll, so that one that has been overtaken can stop. */
let polls = 0;

async function look() {
  clearTimeout(timer);
  const own = (polls += 1);
  const internal = keys.showsInternal();
  const answer = await read("overview", { internal: Number(internal) }).then((found) => ({ found }), (error) => ({ error }));
  if (own !== polls) return;
  try {
    if (answer.found) await present(answer.found, internal);
    else missing(answer.error);
  } finally {
    if (own === polls && !document.hidden) timer = setTimeout(look, EVERY_MS);
  }
}

async function present(found, internal) {
  seen = Date.now();
  remember(found);
  document.body.classList.remove("away");
  byId("live").textContent = "live";
  update(byId("user"), found.user, (name) => name && ["Signed in as ", element("strong", {}, visible(name))]);
  show(found);
  jobs.show(found);

  const now = found.status.revision;
  const changed = changesSince(revision, found);
  key.refresh(found.can_write, (name) => (!internal && keys.isInternal(name) ? now !== revision : changed((each) => each === name)));
  revision = now;
  if (now !== listed.revision && Date.now() - listed.at >= KEYS_EVERY_MS) {
    listed = { revision: now, at: Date.now() };
    keys.refresh();
  }
  await settings.show(found, changed); // they come first on the page, so showing the rest earlier would make it jump
  byId("shown").hidden = false;
  settings.follow();
  expiry.refresh();
  for (const link of byId("sections").children) link.hidden = byId(link.hash.slice(1)).hidden;
  byId("sections").hidden = byId("settings-section").hidden && byId("jobs-section").hidden;
}

/** Return a function that says whether a key that passes a test may have changed after a revision. */
function changesSince(before, { status, changes }) {
  // The list is limited and may leave out internal keys, so it is only complete if it reaches back to that revision.
  const complete = status.revision > before && changes.some((each) => each.revision <= before);
  const changed = changes.filter((each) => each.revision > before).map((each) => each.key);
  return (test) => status.revision !== before && (!complete || changed.some(test));
}

function missing(error) {
  const login = needsLogin(error);
  const age = seen === null ? "" : `, last updated ${duration((Date.now() - seen) / 1000)} ago`;
  document.body.classList.add("away");
  document.title = "(!) replikv";
  byId("live").textContent = `${login ? "signed out" : error.denied ? "no access" : "reconnecting"}${age}`;
  if (login) update(byId("user"), null, () => null);
  const link = login && element("a", { href: location.pathname, target: "_blank" }, "Open a new tab");
  update(byId("health"), explained(error), (reason) => element("p", { class: "bad" }, reason, " ", link));
}

document.addEventListener("visibilitychange", () => document.hidden || look());
presses.begin();
jobs.begin();
keys.begin(look);
key.begin();
settings.begin(keys.suggestSettings);
look();
