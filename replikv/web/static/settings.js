// The Settings panel: loads the settings, keeps them current, and lists those that match the search.

import { explained, readOnlyNote } from "./access.js";
import { isTemporal } from "./dates.js";
import { arrange, byId, count, counted, element, update, visible } from "./dom.js";
import { Field } from "./field.js";
import * as saveBar from "./save.js";
import { read } from "./server.js";

const PAGE = 50;
/** How often to reload without a visible cause. A restart can change the settings without changing any key. */
const IDLE_MS = 10_000;
/** How long to keep reloading after a change, whose history record follows in a later revision. */
const FOLLOW_MS = 3000;

/** Maps each setting's key to its field, in declaration order. */
let fields = new Map();
/** Maps each group's key prefix to its elements. They are reused so that the fields in them keep the focus. */
let groups = new Map();
/** The fields that have been listed since the filter last changed. One must not vanish while it is in use. */
const kept = new Set();
let limit = PAGE;
let loadedAt = -Infinity;
let changedAt = -Infinity;
/** The numbers of the latest request, and of the latest one that has finished. */
let requested = 0;
let finished = 0;
let onLoad;

const panel = {
  mayWrite: false,
  now: 0,
  lastEdited: null,
  fields: () => [...fields.values()],
  rowOf: (key) => fields.get(key)?.row,
  edited(field) {
    panel.lastEdited = field;
    field.render();
    saveBar.render();
  },
  reload,
  render,
  reveal,
};

export const addressOf = (key) => `#setting=${encodeURIComponent(key)}`;

export const isSetting = (key) => fields.has(key);

/** Return the rows of the settings whose key or description contains every word of the text. */
export function matching(text) {
  const plain = (words) => words.toLowerCase().replace(/[_/.-]/g, " ");
  const words = plain(text).split(/\s+/);
  const rows = panel.fields().map((field) => field.row);
  return rows.filter((row) => words.every((word) => plain(`${row.key} ${row.description ?? ""}`).includes(word)));
}

/** `loaded` is called whenever the settings have been reloaded. */
export function begin(loaded) {
  onLoad = loaded;
  const filter = () => {
    kept.clear();
    limit = PAGE;
    render();
  };
  byId("settings-search").addEventListener("input", filter);
  byId("settings-overridden").addEventListener("change", filter);
  byId("settings-more").addEventListener("click", () => {
    const before = new Set(kept);
    limit = Infinity;
    render();
    [...kept].find((field) => !before.has(field))?.item.focus();
  });
  addEventListener("hashchange", follow);
  saveBar.begin(panel);
}

/** Handle a new overview. `changed(test)` says whether a key that passes the test may have changed since the last one. */
export async function show(overview, changed) {
  panel.mayWrite = overview.can_write;
  panel.now = overview.now;
  update(byId("settings-note"), overview.can_write ? null : readOnlyNote(overview), (text) => text);
  const prefixes = [...new Set(panel.fields().map((field) => field.row.prefix))];
  const now = performance.now();
  if (changed((key) => prefixes.some((prefix) => key.startsWith(prefix)))) changedAt = now;
  const due = now - changedAt < FOLLOW_MS || now - loadedAt > IDLE_MS || !fields.size;
  render();
  if (overview.has_settings ? due : fields.size > 0) await reload();
}

async function reload() {
  const own = (requested += 1);
  let rows = null;
  let failure = null;
  try {
    rows = (await read("settings")).settings;
  } catch (error) {
    failure = `The settings could not be loaded. ${explained(error)}`;
  }
  if (own < finished) return;
  finished = own;
  loadedAt = rows ? performance.now() : -Infinity;
  update(byId("settings-failure"), failure, (text) => text);
  if (rows) receive(rows);
  render();
  onLoad();
}

function receive(rows) {
  const shape = (row) => JSON.stringify([row.kind, row.format, isTemporal(row), row.nullable, row.secret, row.choices, row.bounds]);
  const before = fields;
  fields = new Map();
  for (const row of rows) {
    const field = before.get(row.key);
    const reusable = field && (field.draft !== null || shape(field.row) === shape(row));
    if (reusable) field.receive(row);
    fields.set(row.key, reusable ? field : new Field(row, panel));
  }
  // A process that is restarting has no settings until it binds them again, which must not cost the user their edits.
  for (const [key, field] of before) if (field.draft !== null && !fields.has(key)) fields.set(key, field);
  for (const field of kept) if (fields.get(field.row.key) !== field) kept.delete(field);
}

function render() {
  const all = panel.fields();
  const isOverridden = ({ row }) => row.source === "cluster" || row.stored;
  const onlyOverridden = byId("settings-overridden").checked;
  const found = new Set(matching(byId("settings-search").value));
  const matches = all.filter((field) => kept.has(field) || (found.has(field.row) && (!onlyOverridden || isOverridden(field))));
  const listed = matches.filter((field, index) => index < limit || kept.has(field) || field.row.rejected);
  for (const field of listed) {
    kept.add(field);
    field.render();
  }
  group(listed, all);

  byId("settings-section").hidden = !all.length && !byId("settings-failure").hasChildNodes();
  byId("settings-more").hidden = listed.length === matches.length;
  update(byId("settings-overridden-label"), all.filter(isOverridden).length, (number) => `Overridden (${count(number)})`);
  const total = counted(matches.length, "setting");
  const summary = listed.length < matches.length ? `${count(listed.length)} of ${total}` : total;
  update(byId("settings-found"), matches.length ? summary : "No settings match.", (text) => text);
  saveBar.render();
}

/** Display the fields in one group for each nested object, after the top-level fields of the same prefix. */
function group(listed, all) {
  const parentOf = (row) => row.prefix + row.name.slice(0, row.name.lastIndexOf("/") + 1);
  const members = new Map(all.flatMap(({ row }) => [[row.prefix, []], [parentOf(row), []]]));
  for (const { row, item } of listed) (members.get(`${row.key}/`) ?? members.get(parentOf(row))).push(item);
  const prefixes = new Set(all.map(({ row }) => row.prefix));
  const common = prefixes.size === 1 ? [...prefixes][0] : "";
  const filled = [...members].filter(([, items]) => items.length);
  groups = new Map(filled.map(([path]) => [path, groups.get(path) ?? newGroup()]));
  for (const [path, items] of filled) {
    const { box, heading, list } = groups.get(path);
    const title = visible(path.slice(common.length).replace(/\/$/, "").replaceAll("/", " / "));
    update(heading, title, (text) => text);
    heading.hidden = !title;
    box.ariaLabel = title || null;
    arrange(list, items);
  }
  arrange(byId("settings"), [...groups.values()].map(({ box }) => box));
}

function newGroup() {
  const [heading, list] = [element("h3"), element("div")];
  return { box: element("div", { role: "group" }, heading, list), heading, list };
}

/** Move to a field, clearing the filter if that hides it. */
function reveal(field) {
  if (!field.item.isConnected) {
    byId("settings-search").value = "";
    byId("settings-overridden").checked = false;
    kept.add(field);
    render();
  }
  field.focus();
}

/** Move to the setting that the URL names, once it has been loaded. */
export function follow() {
  const field = location.hash.startsWith("#setting=") && panel.fields().find(({ row }) => addressOf(row.key) === location.hash);
  if (!field) return;
  history.replaceState(null, "", location.pathname); // so that the same link works again
  reveal(field);
}
