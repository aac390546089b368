// A setting's history, with the buttons that undo its latest change. It is only fetched while it is expanded.

import { announce, count, element, moment, sentence, update, visible } from "./dom.js";
import { explained } from "./access.js";
import { disabling } from "./presses.js";
import { change, read } from "./server.js";
import { authorOf, brief, listed, stateNode } from "./values.js";

export class History {
  #row;
  #panel;
  /** The state of the settings that the displayed history was loaded for. */
  #loaded = null;
  /** What each button would undo: lists of `{row, record}`, with the rows as they were when the history was loaded. */
  #plans = { one: [], all: [] };
  /** The keys that were saved together with the change that can be undone. */
  #together = [];
  #parts;

  constructor(row, panel) {
    this.#row = row;
    this.#panel = panel;
    const name = visible(row.name);
    const button = (plan) =>
      element("button", { type: "button", click: () => disabling([parts.one, parts.all], this.#undo(this.#plans[plan])) });
    const keydown = (event) => event.key === "Enter" && event.preventDefault(); // Enter would save the settings form
    const comment = { placeholder: "Comment (optional)", "aria-label": "Comment for the undo", maxlength: 500, keydown };
    const parts = (this.#parts = {
      one: button("one"),
      all: button("all"),
      others: element("p", { class: "note" }),
      comment: element("input", { ...comment, autocomplete: "off" }),
      failure: element("div", { class: "error", role: "alert" }),
      records: element("div", {}, element("p", { class: "note" }, "Loading…")),
    });
    parts.buttons = element("p", { class: "buttons" }, parts.comment, parts.one, parts.all);
    parts.undo = element("div", { class: "undo", hidden: true }, parts.buttons, parts.others);
    const label = `History: ${name}`;
    const heading = element("p", { class: "note" }, "History of ", element("code", {}, visible(row.key)));
    const group = { class: "past", role: "group", "aria-label": label, hidden: true };
    this.section = element("div", group, heading, parts.undo, parts.failure, parts.records);
    const toggle = { type: "button", class: "link", "aria-label": label, "aria-expanded": "false" };
    this.toggle = element("button", { ...toggle, click: () => this.#expand(this.section.hidden) }, "History");
  }

  #expand(open) {
    this.section.hidden = !open;
    this.toggle.setAttribute("aria-expanded", open);
    this.#parts.failure.replaceChildren();
    this.#loaded = null;
    this.show(this.#row);
  }

  /** Reload the history if it is expanded and may be out of date. */
  async show(row) {
    this.#row = row;
    if (this.section.hidden) return;
    const others = this.#together.map((key) => this.#panel.rowOf(key)?.revision);
    const state = JSON.stringify([row.revision, row.last_change, others, this.#panel.mayWrite]);
    if (state === this.#loaded) return;
    this.#loaded = state;
    try {
      const { records, undo } = await read("settings/history", { key: row.key });
      const record = records.find((each) => each.revision === undo);
      const companions = record ? await this.#companions(record) : [];
      if (state === this.#loaded) this.#present(row, records, record, companions);
    } catch (error) {
      this.#loaded = null;
      update(this.#parts.records, explained(error), (reason) => note(`The history could not be loaded. ${reason}`));
    }
  }

  /** Return the other settings' parts of a change, or null if any of them can no longer be undone along with it. */
  async #companions({ together, revision }) {
    const found = [];
    for (const row of together.map(this.#panel.rowOf).filter(Boolean)) {
      let record = row.last_change;
      if (record?.revision !== revision || record.old?.leased) { // an undo may skip a value that had a TTL
        const { records, undo } = await read("settings/history", { key: row.key });
        record = records.find((each) => each.revision === undo);
      }
      if (record?.revision !== revision || record.old?.omitted) return null;
      found.push({ row, record });
    }
    return found;
  }

  #present(row, records, record, companions) {
    const parts = this.#parts;
    const focused = parts.undo.contains(document.activeElement) && document.activeElement;
    const one = record ? [{ row, record }] : [];
    this.#plans = { one, all: [...one, ...(companions ?? [])] };
    this.#together = record?.together ?? [];
    parts.undo.hidden = !record || !this.#panel.mayWrite;
    parts.all.hidden = !companions?.length;
    if (record) parts.one.textContent = `Undo: restore ${restored(one[0])}`;
    parts.all.textContent = `Undo ${companions?.length === 1 ? "both" : `all ${count(this.#plans.all.length)}`} together`;
    parts.others.textContent = othersInWords(companions);
    const names = records.map(({ together }) => together.map((key) => this.#panel.rowOf(key)?.name ?? key));
    update(parts.records, [records, names, Boolean(record)], recordList);
    if (focused && focused.closest("[hidden]")) this.toggle.focus();
  }

  async #undo(plan) {
    const { failure, comment } = this.#parts;
    failure.replaceChildren();
    try {
      const revisions = Object.fromEntries(plan.map(({ row }) => [row.key, row.revision]));
      await change("settings/undo", { keys: Object.keys(revisions), revisions, comment: comment.value.trim() });
      comment.value = "";
      const [first] = plan;
      announce(plan.length > 1 ? `Restored ${count(plan.length)} settings.` : `Restored ${visible(first.row.name)} to ${restored(first)}.`);
    } catch (error) {
      failure.append(refusal(error));
    }
    await this.#panel.reload();
    this.#loaded = null;
    await this.show(this.#row); // until then, the buttons describe the change that was just undone
  }
}

const note = (text) => element("p", { class: "note" }, text);

const withTtl = (state) => [stateNode(state), state?.leased && element("small", {}, " with a TTL")];

/** Describe the value that undoing a record brings back. */
function restored({ row, record }) {
  const quoted = (json) => (/^"[^"]/.test(json) ? `“${brief(json)}”` : brief(json));
  if (record.old) return quoted(record.old.value) + (record.old.leased ? " for the time left" : row.lease_id ? " permanently" : "");
  const name = row.initial === row.default ? "the default" : "the startup value";
  return row.secret ? name : `${name} (${quoted(row.initial)})`;
}

function othersInWords(companions) {
  if (companions === null) return "The other settings in that change were edited since or have no value to restore, so undo them one at a time.";
  const each = companions.map((part) => `${part.row.name} to ${restored(part)}`);
  return each.length ? `Undoing them together also restores ${listed(each, 10)}.` : "";
}

function refusal(error) {
  if (error.conflicts?.length) return "Nothing was undone, because someone else has just made a change. Check the history and try again.";
  const reasons = Object.entries(error.errors ?? {}).map(([key, reason]) => visible(`${key}: ${reason}`));
  return reasons.length ? `Nothing was undone: ${sentence(reasons.join("; "), false)}` : explained(error);
}

function recordList([records, names, undoable]) {
  if (!records.length) return note("No changes have been recorded.");
  const undone = new Set(records.map((record) => record.undoes));
  const items = records.map((record, index) => {
    const mark = record.undoes ? "undo" : undone.has(record.revision) && "undone";
    return element(
      "li",
      {},
      element("small", {}, moment(record.time) ?? "Time unknown"),
      element(
        "div",
        {},
        element("p", {}, withTtl(record.old), " → ", withTtl(record.new), mark && element("span", { class: "badge" }, mark)),
        element("small", {}, `by ${authorOf(record)}`, names[index].length > 0 && `, together with ${listed(names[index])}`),
        record.comment && element("p", {}, element("q", {}, visible(record.comment))),
      ),
    );
  });
  const stuck = !undoable && records[0].old?.omitted;
  return [stuck && note("The last change cannot be undone, because the previous value was not recorded."), element("ol", {}, items)];
}
