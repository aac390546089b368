// The control for dates and times: a native input, followed by the time zone. See controls.js for the interface.
// Values are ISO 8601 text from Python's isoformat(). They are not converted to Date, which would lose their offsets.

import { element, saveOnEnter, visible } from "./dom.js";
import { unquoted } from "./values.js";

const DATE = String.raw`\d{4}-\d\d-\d\d`;
const TIME = String.raw`\d\d:\d\d:\d\d`;
const SUFFIX = String.raw`(?<fraction>\.\d+)?(?<offset>[+-]\d\d:[\d:.]+)?`;

const FORMATS = {
  date: { noun: "date", pattern: `(?<clock>${DATE})`, attributes: { type: "date", max: "9999-12-31" } },
  time: { noun: "time", pattern: `(?<clock>${TIME})${SUFFIX}`, attributes: { type: "time", step: 1 } },
  datetime: {
    noun: "date and time",
    pattern: `(?<clock>${DATE}T${TIME})${SUFFIX}`,
    attributes: { type: "datetime-local", step: 1, max: "9999-12-31T23:59:59" },
  },
};

// A zone is an offset such as "+02:00", or one of these.
const NAIVE = "";
const UTC = "+00:00";
const LOCAL = "local";
const UNCHOSEN = "unchosen";

const LOCAL_NAME = Intl.DateTimeFormat().resolvedOptions().timeZone ?? "Local time";

/** Split a value into `clock`, `fraction` and `offset`. Return null if it is null or has a different format. */
function parsed(format, json) {
  const found = new RegExp(`^${FORMATS[format].pattern}$`).exec(unquoted(json))?.groups;
  return found ? { clock: found.clock, fraction: found.fraction ?? "", offset: found.offset ?? NAIVE } : null;
}

/** Whether this control can display a row's values. It cannot if they are masked, or if a default has the wrong type. */
export const isTemporal = ({ format, value, initial }) =>
  Object.hasOwn(FORMATS, format) && [value, initial].every((json) => json === "null" || parsed(format, json));

/** Return the offset of the browser's time zone at a date and time, or null if its clocks skip that time. */
function localOffset(clock) {
  const local = new Date(clock);
  if (local.toTimeString().slice(0, 5) !== clock.slice(11, 16)) return null;
  const east = -Math.round(local.getTimezoneOffset());
  return `${east < 0 ? "-" : "+"}${new Date(Math.abs(east) * 60_000).toISOString().slice(11, 16)}`;
}

function zoneName(zone) {
  return { [NAIVE]: "No time zone", [UTC]: "UTC", [LOCAL]: LOCAL_NAME, [UNCHOSEN]: "Choose a time zone" }[zone] ?? `UTC${zone}`;
}

/** Return the zones to offer, starting with the one to select. A setting that has a zone must keep one, and vice versa. */
function zonesFor(format, shown, reference) {
  const aware = format === "datetime" && LOCAL_NAME !== "UTC" ? [UTC, LOCAL] : [UTC];
  const allowed = !reference ? [UNCHOSEN, ...aware, NAIVE] : reference.offset ? [reference.offset, ...aware] : [NAIVE];
  return format === "date" ? [NAIVE] : [...new Set([shown?.offset ?? allowed[0], ...allowed])];
}

/** Create the control. `latest` returns the setting's latest row. */
export function temporal({ format, name }, latest) {
  const { noun, attributes } = FORMATS[format];
  const input = element("input", attributes);
  const fractionNote = element("small");
  const naiveNote = element("small", { hidden: true }, zoneName(NAIVE));
  const zone = element("select", { "aria-label": `Time zone of ${visible(name)}`, keydown: saveOnEnter(() => true) });
  let shown = null;
  let wasPartial = false;

  const clock = () => input.value.replace(/(?<=^|T)\d\d:\d\d$/, "$&:00"); // the input leaves out zero seconds
  // The input cannot hold microseconds. They are displayed next to it, and kept until the time of day is changed.
  const fraction = () => (shown?.clock.slice(-8) === clock().slice(-8) ? shown.fraction : "");
  const offset = () => (zone.value === LOCAL ? localOffset(clock()) : zone.value);
  const text = () => `${clock()}${fraction()}${offset()}`;

  function annotate() {
    wasPartial = input.validity.badInput;
    fractionNote.hidden = !fraction();
    fractionNote.textContent = `+ 0${fraction()} s`;
    const local = [...zone.options].find((option) => option.value === LOCAL);
    const current = local && localOffset(clock());
    if (local) local.text = current ? `${LOCAL_NAME} (${zoneName(current)})` : LOCAL_NAME;
  }

  input.addEventListener("input", annotate);
  // Browsers do not report that an empty input has been partly filled in, because its value is still empty.
  input.addEventListener("keyup", () => {
    if (input.validity.badInput !== wasPartial) input.dispatchEvent(new Event("input", { bubbles: true }));
  });

  return {
    input,
    nodes: [element("div", { class: "temporal" }, input, fractionNote, zone, naiveNote)],
    show(value) {
      shown = parsed(format, value);
      input.value = shown?.clock ?? "";
      const zones = zonesFor(format, shown, parsed(format, latest().initial) ?? parsed(format, latest().value));
      zone.replaceChildren(...zones.map((each) => element("option", { value: each }, zoneName(each))));
      zone.hidden = zones.length === 1 && zones[0] === NAIVE;
      naiveNote.hidden = !zone.hidden || format === "date";
      annotate();
    },
    change: () => ({ text: text() }),
    holds: (value) => (value === "null" ? !input.value && !input.validity.badInput : text() === unquoted(value)),
    problem() {
      if (!input.value) return `Enter a complete, valid ${noun}.`;
      const year = format === "time" ? null : input.value.split("-")[0];
      // Typing "31" gives the year 0031. Year 1 is allowed, because date.min is a common placeholder.
      if (year && !/^([1-9]\d{3}|0001)$/.test(year) && !shown?.clock.startsWith(year)) return "Enter a four-digit year.";
      if (zone.value === UNCHOSEN) return "Choose a time zone.";
      return offset() === null && `This time does not exist in ${LOCAL_NAME}, because the clocks go forward.`;
    },
  };
}
