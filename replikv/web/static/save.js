// The save bar, which stores all edited settings in one atomic change.

import { explained } from "./access.js";
import { announce, byId, counted, update, visible } from "./dom.js";
import { change } from "./server.js";
import { listed } from "./values.js";

/** The settings panel, which provides `fields()`, `lastEdited`, `reload()`, `render()` and `reveal(field)`. */
let panel;
let saving = false;
/** Returns the current explanation of why the last save failed, if it still applies. */
let failure = () => null;

const edited = () => panel.fields().filter((field) => field.draft !== null);

export function begin(settingsPanel) {
  panel = settingsPanel;
  const form = byId("settings-form");
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    save();
  });
  form.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey) || event.defaultPrevented) return;
    event.preventDefault();
    save();
  });
  byId("discard").addEventListener("click", discard);
  addEventListener("beforeunload", (event) => edited().length > 0 && event.preventDefault());
  // Keep focused elements and the end of the page from being covered by the bar.
  const bar = byId("save-bar");
  new ResizeObserver(() => {
    document.documentElement.style.setProperty("--save-bar", `${bar.offsetHeight}px`);
    const focused = document.activeElement;
    const { top, bottom } = focused.getBoundingClientRect();
    const covered = top < innerHeight && bottom > innerHeight - bar.offsetHeight;
    if (covered && byId("settings").contains(focused)) focused.scrollIntoView({ block: "nearest" });
  }).observe(bar);
}

export function render() {
  const names = edited().map((field) => field.row.name);
  const bar = byId("save-bar");
  if (!names.length) {
    failure = () => null;
    for (const field of panel.fields()) field.error = null; // a rejected save may have blamed a setting that was not edited
    if (bar.contains(document.activeElement)) panel.lastEdited.item.focus({ preventScroll: true });
  }
  bar.hidden = !names.length;
  update(byId("unsaved"), names.length, (number) => counted(number, "unsaved change"));
  update(byId("unsaved-names"), names, listed);
  update(byId("save"), saving, () => (saving ? "Saving…" : "Save changes"));
  update(byId("save-failure"), failure(), (text) => text);
}

function discard() {
  if (saving) return;
  const number = edited().length;
  for (const field of panel.fields()) field.discard();
  byId("comment").value = "";
  panel.render();
  announce(`Discarded ${counted(number, "change")}.`);
}

async function save() {
  const fields = edited();
  if (saving || !fields.length) return;
  for (const field of panel.fields()) field.error = field.draft && field.problem();
  if (fields.some((field) => field.error)) return reject();

  const byKey = (value) => Object.fromEntries(fields.map((field) => [field.row.key, value(field)]));
  const request = {
    changes: byKey((field) => field.send()),
    revisions: byKey((field) => field.draft.seen.revision),
    permanent: fields.filter((field) => field.draft.permanent).map((field) => field.row.key),
    comment: byId("comment").value.trim(),
  };
  saving = true;
  failure = () => null;
  panel.render();
  const error = await change("settings", request).then(() => null, (reason) => reason);
  if (!error || error.conflicts?.length) await panel.reload();
  saving = false;
  for (const field of fields) field.settle(!error);
  if (error) return reject(error);
  byId("comment").value = "";
  panel.render();
  announce(`Saved ${listed(fields.map((field) => field.row.name))}.`);
}

/** Explain why nothing was saved, and move to the first setting that needs attention. */
function reject(error) {
  const reasons = new Map(Object.entries(error?.errors ?? {}));
  for (const field of panel.fields()) {
    field.error = reasons.get(field.row.key) ?? field.error;
    reasons.delete(field.row.key);
  }
  const blocking = () => panel.fields().filter((field) => field.error || field.conflicted);
  const [first] = !error || error.errors || error.conflicts ? blocking() : [];
  const elsewhere = [...reasons].map(([key, reason]) => ` ${visible(key)}: ${visible(reason)}`).join("");
  failure = () => {
    if (!first) return `${explained(error)}${elsewhere} Your edits are still here.`;
    const names = blocking().map((field) => field.row.name);
    return names.length > 0 && `Nothing was saved. Check ${listed(names)}.${elsewhere}`;
  };
  panel.render();
  if (first) panel.reveal(first);
}
