// The key dialog, which shows a key's value and history and has a form for editing it.

import { explained } from "./access.js";
import { byId, count, element, readable, sentence, visible } from "./dom.js";
import { permanentChoice, timeLeft } from "./expiry.js";
import { disabling } from "./presses.js";
import { addressOf, valueOf } from "./rows.js";
import { change, read } from "./server.js";
import * as settings from "./settings.js";

const SHOWN_MAX = 100_000;

const KEPT = "Saving does not change when the key expires.";
const REMOVED = "The key will never expire, even if it belongs to a process that stops.";

let writable = false;
/** The key being shown, which may be "". Null if the dialog is closed or a new key is being created. */
let shown = null;
/** Whether the user is editing the key, in which case the dialog is not refreshed. */
let editing = false;
/** The URL fragment at the time when the dialog was last filled. */
let presentedAt = "";
/** The server's warning about the value that was just saved, if any. */
let warning = null;

export function begin() {
  const dialog = byId("key");
  dialog.addEventListener("close", () => {
    // This event arrives late, possibly after the user has followed a link to another key.
    if (dialog.open || (location.hash.startsWith("#key=") && location.hash !== presentedAt)) return;
    shown = warning = null;
    dialog.querySelector(".lifetime")?.remove(); // stops the polling of its lease
    if (location.hash.startsWith("#key=")) history.replaceState(null, "", location.pathname);
  });
  dialog.addEventListener("click", (event) => event.target === dialog && dialog.close()); // backdrop click
  byId("new").addEventListener("click", () => edit(null, "", 0));
  addEventListener("hashchange", follow);
  follow();
}

/** Handle new overview data: update whether keys can be edited, and reload the displayed key if it has changed. */
export function refresh(mayWrite, isChanged) {
  const permissionChanged = writable !== mayWrite;
  writable = mayWrite;
  byId("new").hidden = !writable;
  if (shown !== null && !editing && (permissionChanged || isChanged(shown))) open(shown);
}

function follow() {
  const dialog = byId("key");
  const named = /^#key=(.*)$/.exec(location.hash);
  warning = null;
  if (named) {
    open(decodeURIComponent(named[1]));
  } else if (dialog.open) {
    dialog.close();
  }
}

async function open(key) {
  shown = key;
  editing = false;
  let content;
  try {
    content = view(key, await read("key", { key }));
  } catch (error) {
    content = element("p", { class: "bad" }, explained(error));
  }
  if (shown === key && !editing) present(visible(key) || "(the empty key)", content);
}

function present(title, ...content) {
  const dialog = byId("key");
  const close = element("button", { type: "button", class: "close", "aria-label": "Close", click: () => dialog.close() }, "×");
  dialog.replaceChildren(element("header", {}, element("h2", {}, title), close), ...content.flat().filter(Boolean));
  presentedAt = location.hash;
  if (!dialog.open) dialog.showModal();
}

function view(key, { entry, history: versions }) {
  return [
    warning && element("p", { class: "warning", role: "alert" }, readable(sentence(warning, false))),
    entry
      ? [valueBox(entry.value), entry.lease_id && element("p", { class: "lifetime" }, timeLeft(entry.lease_id)), element("p", { class: "note" }, described(entry))]
      : element("p", { class: "note" }, "This key does not exist."),
    settings.isSetting(key) &&
      element("p", { class: "note" }, "This key is a setting. ", element("a", { href: settings.addressOf(key) }, "Show it in Settings")),
    writable && buttons(key, entry),
    element("h3", {}, "History"),
    versions.length
      ? element("div", { class: "rows history" }, versions.map((version) => versionRow(key, version)))
      : element("p", { class: "note" }, "No history."),
    versions.length > 0 && element("p", { class: "note" }, "Older changes are dropped after a while."),
  ].flat();
}

function valueBox(text) {
  const cut = text.length > SHOWN_MAX;
  return element("pre", { tabindex: 0 }, readable(cut ? `${text.slice(0, SHOWN_MAX)}…` : text));
}

function described({ create_revision: created, mod_revision: changed, version, lease_id: lease }) {
  const words = [`revision ${count(changed)}`, `created at revision ${count(created)}`, `version ${count(version)}`];
  if (lease) words.push(`deleted when lease ${lease} expires`);
  return words.join(", ");
}

function versionRow(key, version) {
  return element(
    "div",
    { class: "row" },
    element("small", {}, count(version.revision)),
    valueOf(version),
    version.kind === "put" && version.value === undefined &&
      element("button", { type: "button", click: ({ target }) => expand(target, key, version.revision) }, "Show"),
  );
}

async function expand(button, key, revision) {
  const row = button.parentElement;
  try {
    const { entry } = await disabling([button], read("key", { key, revision }));
    row.after(valueBox(entry?.value ?? ""));
    button.remove();
  } catch (error) {
    row.after(element("p", { class: "bad" }, explained(error)));
  }
}

// -- editing ----------------------------------------------------------------------------------------------------------

function buttons(key, entry) {
  const remove = element("button", { type: "button", click: () => confirm() }, "Delete");
  const confirm = () => {
    if (remove.className) send("delete", { key }, key, remove.parentElement);
    editing = true; // keep a refresh from replacing the button before the user confirms
    remove.className = "danger";
    remove.textContent = "Delete permanently";
  };
  return element(
    "p",
    { class: "buttons" },
    element("button", { type: "button", click: () => edit(key, entry && !entry.secret ? entry.value : "", entry?.mod_revision ?? 0, entry?.lease_id) }, "Edit"),
    entry && remove,
  );
}

/** Show a form for editing a key's value. For a new key, the form also asks for the name. */
function edit(key, value, revision, lease) {
  editing = true;
  const name = element("input", { "aria-label": "Key", placeholder: "Key", autocapitalize: "none", spellcheck: "false" });
  const text = element("textarea", { "aria-label": "Value, as JSON", placeholder: 'JSON, e.g. "on", 12 or {"a": [1]}', rows: 12, spellcheck: "false" });
  text.value = value;
  const effect = element("p", { class: "note", "aria-live": "polite" }, KEPT);
  const [permanent, choice] = permanentChoice({ input: () => (effect.textContent = permanent.checked ? REMOVED : KEPT) });
  const save = (event) => {
    event.preventDefault();
    const put = key ?? name.value;
    send("put", { key: put, value: text.value, revision, permanent: permanent.checked }, put, form);
  };
  const cancel = () => (key === null ? byId("key").close() : open(key));
  const form = element(
    "form",
    { submit: save },
    key === null && name,
    text,
    lease && [element("p", { class: "lifetime" }, timeLeft(lease), choice), effect],
    element("p", { class: "buttons" }, element("button", {}, "Save"), element("button", { type: "button", click: cancel }, "Cancel")),
  );
  present(key === null ? "New key" : visible(key), form);
  (key === null ? name : text).focus();
}

async function send(what, values, key, place) {
  const saveAndShow = async () => {
    ({ warning } = await change(what, values));
    history.replaceState(null, "", addressOf(key));
    await open(key);
  };
  try {
    await disabling(place.querySelectorAll("button"), saveAndShow());
  } catch (error) {
    place.parentElement.querySelector(".bad")?.remove();
    place.after(element("p", { class: "bad", role: "alert" }, explained(error)));
  }
}
