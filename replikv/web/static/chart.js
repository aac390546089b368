// Sparklines of the last few minutes: area charts without axes, scaled to their maximum value.

import { drawing } from "./dom.js";

const WIDTH = 160;
const HEIGHT = 40;
const SHORTEST = 30;

/** Draw a chart of the numbers, with the newest on the right. `null` leaves a gap. */
export function chart(numbers, label) {
  const length = Math.max(numbers.length, SHORTEST);
  const top = Math.max(...numbers.map((number) => number ?? 0)) || 1;
  const x = (index) => WIDTH - ((numbers.length - 1 - index) * WIDTH) / (length - 1);
  const y = (number) => HEIGHT - 1 - (number / top) * (HEIGHT - 3);
  const runs = [];
  numbers.forEach((number, index) => {
    if (number === null) return;
    if (index === 0 || numbers[index - 1] === null) runs.push([]);
    runs.at(-1).push([x(index), y(number)]);
  });
  const paths = runs.flatMap((run) => {
    const line = run.map(([left, height]) => `${left.toFixed(1)} ${height.toFixed(1)}`).join("L");
    const [start, end] = [run[0][0], run.at(-1)[0]].map((left) => left.toFixed(1));
    return [
      drawing("path", { class: "area", d: `M${start} ${HEIGHT}L${line}L${end} ${HEIGHT}Z` }),
      drawing("path", { class: "line", d: `M${line}` }),
    ];
  });
  const attributes = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label };
  return drawing("svg", attributes, paths);
}
