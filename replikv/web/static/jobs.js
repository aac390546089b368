// The scheduled jobs with their last and next runs, and control buttons for users who have the token.

import { byId, duration, element, readable, update, visible } from "./dom.js";
import { change, hasToken } from "./server.js";

const MARKS = { done: "good", failed: "bad" };

/** Maps each job name to its row. Rows are reused so that a button is not replaced in the middle of a click. */
let rows = new Map();

export function show({ jobs, now, writable }) {
  byId("jobs-section").hidden = !jobs.length;
  const empty = () => element("li", {}, element("div"), element("p", { class: "buttons" }));
  rows = new Map(jobs.map(({ name }) => [name, rows.get(name) ?? empty()]));
  update(byId("jobs"), [...rows.keys()], () => [...rows.values()]);
  for (const job of jobs) {
    const [facts, actions] = rows.get(job.name).children;
    update(facts, [job, next(job, now), last(job.last, now)], described);
    update(actions, writable && hasToken() && [job.name, job.paused], (may) => may && buttons(...may));
  }
}

function next(job, now) {
  if (!job.processes) return "no process runs this job";
  if (job.paused && !job.asked) return "paused";
  return job.asked || (job.next ?? now) <= now ? "next run now" : `next run in ${duration(job.next - now)}`;
}

function last(run, now) {
  if (!run) return "no runs yet";
  const took = run.duration_s < 2 ? `${Math.round(run.duration_s * 1000)} ms` : duration(run.duration_s);
  return `started ${duration(now - run.started)} ago on ${visible(run.node)}${run.duration_s === null ? "" : `, took ${took}`}`;
}

const moment = (seconds) => (seconds ? new Date(seconds * 1000).toLocaleString() : null);

function described([job, nextRun, lastRun]) {
  const outcome = job.last && element("span", { class: MARKS[job.last.outcome] ?? "busy" }, visible(job.last.outcome));
  return [
    element("p", {}, element("span", { class: "name" }, visible(job.name)), outcome),
    element("small", { title: moment(job.next) }, `${visible(job.when)}; ${nextRun}`),
    element("small", { title: moment(job.last?.started) }, lastRun),
    job.last?.error && element("code", {}, readable(job.last.error)),
  ];
}

function buttons(name, paused) {
  const button = (action, words) => element("button", { type: "button", click: () => steer(name, action) }, words);
  return [button("run", "Run now"), paused ? button("resume", "Resume") : button("pause", "Pause")];
}

async function steer(name, action) {
  byId("jobs-error").replaceChildren();
  try {
    await change("job", { name, action });
  } catch (error) {
    byId("jobs-error").append(element("p", { class: "bad", role: "alert" }, visible(error.message)));
  }
}
