// The form controls for each kind of setting. Every control has:
//   input      the element that the setting's label refers to
//   nodes      the elements to display
//   show(json) displays a value
//   change()   the entry for a save request that stores what is displayed
//   holds(json) whether this value is what is displayed
//   problem()  optional; the reason that what is displayed cannot be sent, if any

import { element, visible } from "./dom.js";
import { brief, indented, unquoted } from "./values.js";

const ROWS_MAX = 12;
/** Numbers that a number field can step through without rounding them. */
const STEPPABLE = /^(-?(?=[\d.]{1,16}(e|$))\d+(\.\d+)?(e[+-]?\d{1,2})?)?$/i;
const VERBATIM = { autocomplete: "off", autocapitalize: "none", spellcheck: "false" };

/** Create the control for a row of `api/settings`. */
export function controlFor(row) {
  const orNull = row.nullable ? ["null"] : [];
  if (row.kind === "bool" && !row.secret) return row.nullable ? select(["true", "false", "null"]) : toggle();
  if (row.kind === "enum" && !row.secret) return select([...new Set([...row.choices, ...orNull])]);
  const control = row.secret ? password() : ({ int: number, float: number, text }[row.kind] ?? json)(row);
  return row.nullable ? nullable(control, row) : control;
}

function toggle() {
  const input = element("input", { type: "checkbox", role: "switch" });
  const state = element("span", { "aria-hidden": "true" });
  const caption = () => (state.textContent = input.checked ? "On" : "Off");
  input.addEventListener("input", caption);
  return {
    input,
    nodes: [element("label", { class: "switch" }, input, state)],
    show(value) {
      input.checked = value === "true";
      caption();
    },
    change: () => ({ json: String(input.checked) }),
    holds: (value) => input.checked === (value === "true"),
  };
}

function select(choices) {
  const option = (value) => element("option", { value }, brief(value));
  const input = element("select", { keydown: saveOnEnter(() => true) }, choices.map(option));
  return {
    input,
    nodes: [input],
    show(value) {
      if (![...input.options].some((each) => each.value === value)) input.append(option(value)); // an unvalidated default
      input.value = value;
    },
    change: () => ({ json: input.value }),
    holds: (value) => input.value === value,
  };
}

/** The parts that all controls with typed text share. `format` turns a value into that text. */
function typed(input, format) {
  const textOf = (value) => (value === "null" ? "" : format(value));
  return {
    input,
    nodes: [input],
    textOf,
    show(value) {
      input.placeholder = value === "null" ? "None" : "";
      if (input.value === textOf(value)) return;
      input.value = textOf(value);
      if (input === document.activeElement) input.select(); // otherwise the next keystroke is appended to the new value
    },
    change: () => ({ text: input.value }),
    holds: (value) => input.value === textOf(value) && !input.validity.badInput,
  };
}

function number({ kind, bounds }) {
  const whole = kind === "int";
  const limit = (inclusive, exclusive, step) =>
    inclusive ?? (whole && /^-?\d+$/.test(exclusive) ? BigInt(exclusive) + step : exclusive);
  const range = { min: limit(bounds.ge, bounds.gt, 1n), max: limit(bounds.le, bounds.lt, -1n) };
  const input = element("input", { class: "number", step: whole ? 1 : "any", ...range, ...VERBATIM });
  const control = typed(input, unquoted);

  // Browsers drop characters that cannot be part of a number, which would silently turn "1,5" into 15.
  const decimalMark = (1.5).toLocaleString().charAt(1);
  let dropped = null;
  input.addEventListener("beforeinput", ({ data }) => {
    const invalid = [...(data ?? "").trim()].find((each) => !/[\d.e+-]/i.test(each) && each !== decimalMark);
    if (invalid && input.type === "number") dropped = invalid;
  });
  input.addEventListener("input", () => input.value || (dropped = null));

  return {
    ...control,
    show(value) {
      dropped = null;
      if (input.validity.badInput) input.value = "";
      input.type = STEPPABLE.test(control.textOf(value)) ? "number" : "text";
      control.show(value);
    },
    problem() {
      const ignored = dropped;
      dropped = null;
      if (!input.value.trim()) return whole ? "Enter a whole number." : "Enter a number.";
      return ignored && `“${visible(ignored)}” cannot be part of a number and was left out. Check the value, then save again.`;
    },
  };
}

/** A text area that grows with its content. Unlike an input element, it keeps the line breaks in pasted text. */
function area(attributes, format, enterSaves) {
  const input = element("textarea", { rows: 1, ...VERBATIM, ...attributes });
  const control = typed(input, format);
  const fit = () => (input.rows = Math.min(input.value.split("\n").length, ROWS_MAX));
  input.addEventListener("input", fit);
  input.addEventListener("keydown", saveOnEnter(() => enterSaves && !input.value.includes("\n")));
  return {
    ...control,
    show(value) {
      control.show(value);
      fit();
    },
  };
}

function text() {
  const control = area({ title: "Shift+Enter starts a new line" }, (value) => unquoted(value).replace(/\r\n?/g, "\n"), true);
  let lineEnding = "\n"; // a text area reports every line ending as "\n"
  return {
    ...control,
    show(value) {
      lineEnding = unquoted(value).includes("\r\n") ? "\r\n" : "\n";
      control.show(value);
    },
    change: () => ({ text: control.input.value.replaceAll("\n", lineEnding) }),
  };
}

function json() {
  const control = area({ class: "json" }, indented, false);
  return {
    ...control,
    change: () => ({ json: control.input.value }),
    problem() {
      try {
        JSON.parse(control.input.value);
        return null;
      } catch (error) {
        return `This is not valid JSON. Text needs double quotes, as in ["a", "b"]. ${visible(error.message)}.`;
      }
    },
  };
}

/** A write-only field. It never contains the current value or its mask, and leaving it empty changes nothing. */
function password() {
  const input = element("input", { type: "password", autocomplete: "new-password" });
  let pasted = null; // multi-line text, such as a private key, whose line breaks the input element strips
  input.addEventListener("paste", (event) => {
    const lines = event.clipboardData.getData("text");
    if (!lines.trim().includes("\n")) return;
    event.preventDefault();
    input.value = lines;
    pasted = { lines, stripped: input.value };
    input.dispatchEvent(new Event("input", { bubbles: true }));
  });
  return {
    input,
    nodes: [input],
    show(value) {
      input.value = "";
      input.placeholder = value === "null" ? "None" : "Hidden. Type to replace";
      pasted = null;
    },
    change: () => ({ text: pasted?.stripped === input.value ? pasted.lines : input.value }),
    holds: () => input.value === "",
    problem: () => input.value === "" && "Enter a value.",
  };
}

/** Add a "None" checkbox to a control. Typing a value clears the checkbox. */
function nullable(control, { name }) {
  const none = element("input", { type: "checkbox", "aria-label": `Set ${visible(name)} to None` });
  let shown = "null";
  control.input.addEventListener("input", () => {
    none.checked = false;
    control.input.placeholder = "";
  });
  none.addEventListener("input", () => {
    control.show(none.checked ? "null" : shown);
    if (!none.checked && shown === "null") control.input.placeholder = "";
  });
  return {
    input: control.input,
    nodes: [...control.nodes, element("label", { class: "check" }, none, "None")],
    show(value) {
      shown = value;
      none.checked = value === "null";
      control.show(value);
    },
    change: () => (none.checked ? { json: "null" } : control.change()),
    holds: (value) => (value === "null" ? none.checked : !none.checked && control.holds(value)),
    problem: () => !none.checked && control.problem?.(),
  };
}

/** Return a key handler that submits the form on Enter, for elements where browsers do not. Shift+Enter is left alone. */
function saveOnEnter(applies) {
  return (event) => {
    const modified = event.shiftKey || event.ctrlKey || event.metaKey || event.altKey;
    if (event.key !== "Enter" || modified || event.isComposing || !applies()) return;
    event.preventDefault();
    event.currentTarget.form.requestSubmit();
  };
}
