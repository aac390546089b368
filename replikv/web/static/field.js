// One setting in the form: its control, its unsaved edit, and the notes around it.

import { controlFor } from "./controls.js";
import { ago, byId, element, moment, readable, sentence, update, visible } from "./dom.js";
import { permanentChoice, timeLeft } from "./expiry.js";
import { History } from "./history.js";
import { authorOf, boundsInWords, brief, stateNode, valueNode } from "./values.js";

const SOURCES = {
  cluster: "Overridden",
  environment: "From the environment",
  application: "Set by the application",
  default: "Default",
  derived: "Derived from other settings",
};

let created = 0;

export class Field {
  /** The latest row from `api/settings`. */
  row;
  /**
   * The unsaved edit, or null. `seen` is the row as it was when the edit began, `reset` marks a reset, and `permanent`
   * removes the TTL.
   */
  draft = null;
  /** Why the last save was rejected, or null. */
  error = null;

  #panel;
  #control;
  #parts;
  #history;
  /** The draft that is being saved. The resulting change to the row is not a conflict. */
  #sent = null;

  /** `panel` provides `mayWrite`, `now`, `rowOf(key)`, `reload()` and `edited(field)`. */
  constructor(row, panel) {
    this.row = row;
    this.#panel = panel;
    this.#control = controlFor(row, () => this.row);
    this.#history = new History(row, panel);
    this.item = this.#build(`setting-${(created += 1)}`);
    this.#control.show(row.value);
  }

  #build(id) {
    const name = visible(this.row.name);
    const part = (suffix, attributes) => element("div", { id: `${id}-${suffix}`, class: suffix, ...attributes });
    const button = (label, click, style = "link") =>
      element("button", { type: "button", class: style, "aria-label": `${label}: ${name}`, click }, label);
    const parts = (this.#parts = {
      about: part("about"),
      error: part("error"),
      clash: part("clash", { role: "alert" }),
      rejected: part("rejected"),
      origin: part("origin"),
      last: part("last"),
      left: part("left"),
      control: element("fieldset", { class: "control", role: "none", input: () => this.#typed() }, this.#control.nodes),
      keep: button("Keep mine", () => this.#act(() => (this.draft = { ...this.draft, seen: this.row })), null),
      revert: button("Discard edit", () => this.#act(() => this.discard())),
      reset: button("Reset to default", () => this.#act(() => this.#reset())),
      comment: button("Add a comment", () => byId("comment").focus(), "link skip"),
    });
    [parts.permanent, parts.choice] = permanentChoice({ "aria-label": `Make permanent: ${name}`, input: () => this.#typed() });
    parts.lifetime = element("div", { class: "lifetime" }, parts.left, parts.choice);
    parts.take = button("Use theirs", () => this.#act(() => this.discard()), null);
    parts.conflict = element("div", { class: "conflict" }, parts.clash, element("p", { class: "buttons" }, parts.keep, parts.take));

    const { input } = this.#control;
    input.id = id;
    const described = [parts.error, parts.clash, parts.about, parts.rejected, parts.origin, parts.left];
    input.setAttribute("aria-describedby", described.map((each) => each.id).join(" "));
    parts.keep.setAttribute("aria-describedby", parts.clash.id);

    const leaf = name.lastIndexOf("/") + 1;
    const label = element("label", { for: id, title: visible(this.row.key) }, element("span", {}, name.slice(0, leaf)), name.slice(leaf));
    const actions = element("p", { class: "actions" }, parts.comment, parts.revert, parts.reset, this.#history.toggle);
    const status = element("div", { class: "status" }, parts.origin, actions);
    return element(
      "div",
      { class: "setting", "data-key": this.row.key, tabindex: -1 },
      element("div", {}, label, parts.about),
      element("div", {}, parts.control, parts.lifetime, parts.error, parts.conflict, parts.rejected, status, parts.last),
      this.#history.section,
    );
  }

  /** Whether someone else has changed the setting since the edit began. */
  get conflicted() {
    return this.draft !== null && this.#sent === null && this.draft.seen.revision !== this.row.revision;
  }

  /** Take a newer row. The control keeps an unsaved edit. */
  receive(row) {
    const changed = row.value !== this.row.value;
    this.row = row;
    if (this.draft === null && changed) this.#control.show(row.value);
  }

  /** Return the reason that the edit cannot be sent, if any. */
  problem() {
    const isHidden = this.row.secret && this.#control.holds(this.row.value);
    if (this.draft.permanent && isHidden) return "Enter the secret again to make it permanent.";
    return (!this.draft.reset && this.#control.problem?.()) || null;
  }

  /** Mark the edit as being saved, and return its entry for the request. */
  send() {
    this.#sent = this.draft;
    return this.draft.reset ? { reset: true } : this.#control.change();
  }

  /** Finish a save. Anything that the user typed while it was in progress stays as a new edit. */
  settle(saved) {
    if (saved && this.draft === this.#sent) this.discard();
    else if (saved && this.draft) this.draft = { ...this.draft, seen: this.row };
    this.#sent = null;
  }

  discard() {
    this.draft = this.error = null;
    this.#control.show(this.row.value);
  }

  /** Scroll to the setting, and focus whatever needs the user's attention. */
  focus() {
    const target = this.conflicted ? this.#parts.keep : this.#panel.mayWrite ? this.#control.input : this.item;
    target.focus({ preventScroll: true });
    target.scrollIntoView({ block: "center" });
  }

  #typed() {
    const permanent = this.#parts.permanent.checked;
    const unchanged = this.#sent === null && !permanent && this.#control.holds(this.row.value);
    this.draft = unchanged ? null : { seen: this.draft?.seen ?? this.row, reset: false, permanent };
    this.error = null;
    this.#panel.edited(this);
  }

  #reset() {
    this.draft = { seen: this.draft?.seen ?? this.row, reset: true };
    this.error = null;
    this.#control.show(this.row.initial);
  }

  /** Run the action of a button that disappears as a result, and keep the focus in this setting. */
  #act(action) {
    action();
    this.#panel.edited(this);
    const touch = matchMedia("(pointer: coarse)").matches; // focusing a text field would open the on-screen keyboard
    (touch || !this.#panel.mayWrite ? this.item : this.#control.input).focus();
  }

  render() {
    const { row, draft, error, conflicted } = this;
    const { mayWrite, now } = this.#panel;
    const parts = this.#parts;
    this.item.classList.toggle("edited", draft !== null);
    this.#control.input.setAttribute("aria-invalid", error !== null);
    for (const input of parts.control.elements) input.disabled = !mayWrite;
    parts.conflict.hidden = !conflicted;
    this.#renderLifetime();
    parts.revert.hidden = parts.comment.hidden = draft === null;
    parts.reset.hidden = !mayWrite || !row.stored || draft?.reset === true;
    update(parts.about, [row.description, row.type, boundsInWords(row)], about);
    update(parts.error, error, (text) => text && readable(sentence(text)));
    update(parts.clash, conflicted && [row, draft.seen.last_change?.revision, this.#lostTtl], (data) => data && clash(...data));
    update(parts.rejected, row.rejected, rejection);
    update(parts.origin, [row, draft?.reset], origin);
    update(parts.last, [row.last_change, row.last_change?.time && ago(now - row.last_change.time)], lastChange);
    this.#history.show(row);
  }

  /** Whether the edit began on a temporary value, but would now be saved as a permanent one. */
  get #lostTtl() {
    return Boolean(this.conflicted && !this.draft.reset && this.draft.seen.lease_id && !this.row.lease_id);
  }

  #renderLifetime() {
    const { row, draft } = this;
    const parts = this.#parts;
    parts.lifetime.hidden = !row.lease_id;
    parts.choice.hidden = !this.#panel.mayWrite || draft?.reset === true;
    parts.permanent.checked = draft?.permanent === true;
    update(parts.left, row.lease_id ?? null, (id) => id && timeLeft(id));
    const [keep, take] = this.#lostTtl ? ["Keep mine permanently", "Use the current value"] : ["Keep mine", "Use theirs"];
    for (const [button, label] of [[parts.keep, keep], [parts.take, take]]) {
      update(button, label, (text) => text);
      button.setAttribute("aria-label", `${label}: ${visible(row.name)}`);
    }
  }
}

function about([description, type, bounds]) {
  return [
    description && element("p", {}, readable(description)),
    element("small", {}, element("code", {}, visible(type)), bounds.length > 0 && ` · ${bounds.join(", ")}`),
  ];
}

/** Say where the value comes from. `reset` is undefined if there is no unsaved edit. */
function origin([row, reset]) {
  const badge = (style, text) => element("span", { class: `badge ${style}` }, text);
  const fact = (name, value) => !row.secret && element("span", {}, `${name}: `, element("bdi", {}, brief(value)));
  const inherited = row.source_key !== null && row.source_key !== row.key;
  const source = inherited ? `Overridden by ${visible(row.source_key)}` : (SOURCES[row.source] ?? row.source);
  const edited = reset !== undefined;
  return [
    edited ? badge("unsaved", reset ? "Unsaved reset" : "Unsaved") : badge(row.source, source),
    edited && fact("Current", row.value),
    (edited ? row.default !== row.value : row.source !== "default") && fact("Default", row.default),
    row.stored && row.initial !== row.default && fact("Reset restores the startup value", row.initial),
  ];
}

function lastChange([record, age]) {
  if (!record) return null;
  return [
    "Changed ",
    age && element("span", { title: moment(record.time) }, `${age} `),
    `by ${authorOf(record)}`,
    record.comment && ": ",
    record.comment && element("q", {}, visible(record.comment)),
  ];
}

function clash(row, seenChange, lostTtl) {
  const value = row.secret ? stateNode({ omitted: "secret" }) : valueNode(row.value);
  if (lostTtl) return ["The temporary value expired or was replaced while you were editing it, so yours would never expire. Current value: ", value];
  // A change's history record is written just after the change, so `last_change` may still describe the previous one.
  const record = row.last_change?.revision === seenChange ? null : row.last_change;
  return [
    element("strong", {}, record?.author ? authorOf(record) : "Someone else"),
    " changed this setting while you were editing it. Their value: ",
    value,
    record?.comment && element("p", {}, element("q", {}, visible(record.comment))),
  ];
}

function rejection(rejected) {
  if (!rejected) return null;
  const what = rejected.value === undefined ? ["Deleting the stored value had no effect"] : ["The stored value ", valueNode(rejected.value), " is not in effect"];
  return [...what, `: ${readable(rejected.reason)}`];
}
