// The form controls for each kind of setting. Every control has:
//   input      the element that the setting's label refers to
//   nodes      the elements to display
//   show(json) displays a value
//   change()   the entry for a save request that stores what is displayed
//   holds(json) whether this value is what is displayed
//   problem()  optional; the reason that what is displayed cannot be sent, if any

import { isTemporal, temporal } from "./dates.js";
import { element, saveOnEnter, visible } from "./dom.js";
import { parseNumber, usesDecimalComma } from "./numbers.js";
import { brief, indented, unquoted } from "./values.js";

const ROWS_MAX = 12;
const VERBATIM = { autocomplete: "off", autocapitalize: "none", spellcheck: "false" };

/** Create the control for a row of `api/settings`. `latest` returns the setting's latest row. */
export function controlFor(row, latest) {
  const orNull = row.nullable ? ["null"] : [];
  if (row.kind === "bool" && !row.secret) return row.nullable ? select(["true", "false", "null"]) : toggle();
  if (row.kind === "enum" && !row.secret) return select([...new Set([...row.choices, ...orNull])]);
  const isNumber = ["int", "float"].includes(row.kind) || ["decimal", "duration"].includes(row.format);
  const create = row.secret ? password : isNumber ? number : isTemporal(row) ? temporal : row.kind === "text" ? text : json;
  const control = isNumber ? numeric(create(row), row) : create(row, latest);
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
    show(value) {
      input.placeholder = value === "null" ? "None" : "";
      if (input.value === textOf(value)) return;
      input.value = textOf(value);
      if (input === document.activeElement) input.select(); // otherwise the next keystroke is appended to the new value
    },
    change: () => ({ text: input.value }),
    holds: (value) => input.value === textOf(value),
  };
}

/** Make a control accept only numbers. It must hold plain text, because type="number" drops characters: "1,5" becomes 15. */
function numeric(control, { kind, format, secret }) {
  const options = { whole: kind === "int", comma: usesDecimalComma(), secret };
  const parse = () => {
    const { text } = control.change();
    const isWords = format === "duration" && /[a-df-z:]/i.test(text); // such as PT5M, which the server parses
    return isWords ? { text } : parseNumber(text, options);
  };
  return { ...control, change: parse, problem: () => parse().problem };
}

function number({ kind, bounds }) {
  // A phone's numeric keypad may lack the minus sign and the decimal point.
  const onlyDigits = kind === "int" && Number(bounds.ge ?? bounds.gt) >= 0;
  return typed(element("input", { class: "number", inputmode: onlyDigits && "numeric", ...VERBATIM }), unquoted);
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
