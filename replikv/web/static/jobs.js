// The scheduled jobs with their problems and runs, and control buttons for users who may write.

import { explained } from "./access.js";
import { announce, arrange, byId, count, counted, duration, element, moment, readable, update, visible } from "./dom.js";
import { disabling } from "./presses.js";
import { outcomeOf, pastRuns, took } from "./runs.js";
import { change } from "./server.js";

const PAGE = 25;
const MORE = 100;
const CONFIRMATIONS = { run: "Requested a run of", pause: "Paused", resume: "Resumed" };

/** The latest overview. */
let overview = { jobs: [] };
/** Maps each listed job's name to its row. Rows are reused so that they keep the focus, and their past runs stay open. */
let rows = new Map();
/** The jobs that have had problems since the filter last changed. One that recovers must not vanish during a click. */
const troubled = new Set();
let limit = PAGE;

export function begin() {
  const filter = () => {
    troubled.clear();
    limit = PAGE;
    show(overview);
  };
  byId("jobs-search").addEventListener("input", filter);
  byId("jobs-troubled").addEventListener("change", filter);
  byId("jobs-more").addEventListener("click", () => {
    limit += MORE;
    show(overview);
  });
}

export function show(found) {
  overview = found;
  const { jobs, now, can_write: mayWrite } = found;
  const withProblems = jobs.filter((job) => problemsOf(job).length);
  for (const { name } of withProblems) troubled.add(name);
  const text = byId("jobs-search").value.toLowerCase();
  const onlyTroubled = byId("jobs-troubled").checked;
  const matches = jobs.filter(({ name }) => name.toLowerCase().includes(text) && (!onlyTroubled || troubled.has(name)));
  const listed = matches.slice(0, limit);

  rows = new Map(listed.map(({ name }) => [name, rows.get(name) ?? jobRow(name)]));
  arrange(byId("jobs"), [...rows.values()].map((row) => row.item));
  for (const job of listed) rows.get(job.name).show(job, now, mayWrite);

  byId("jobs-section").hidden = !jobs.length;
  byId("jobs-more").hidden = matches.length <= limit;
  update(byId("jobs-problems"), withProblems.length, (number) =>
    element("span", { class: number > 0 && "bad" }, `With problems (${count(number)})`),
  );
  const total = counted(matches.length, "job");
  byId("jobs-found").textContent = matches.length > limit ? `the first ${count(limit)} of ${total}` : total;
}

/** Move the focus to a job. If it is not listed, switch to the jobs with problems first. */
export function reveal(name) {
  if (!rows.has(name)) {
    byId("jobs-search").value = "";
    byId("jobs-troubled").checked = true;
    troubled.clear();
    show(overview);
  }
  rows.get(name)?.item.focus();
}

/** Create a job's list item, along with the function that updates it. */
function jobRow(name) {
  let paused = false;
  const facts = element("div", { class: "facts" });
  const problems = element("div", { class: "problems" });
  const waiting = element("div", { role: "status" });
  const refusal = element("div");
  const runs = pastRuns(name);
  const pause = element("button", { type: "button", click: () => steer(pause, paused ? "resume" : "pause") });
  const run = element("button", { type: "button", click: () => steer(run, "run") }, "Run now");
  const buttons = element("p", { class: "buttons" }, run, pause);

  async function steer(button, action) {
    refusal.replaceChildren();
    try {
      await disabling([button], change("job", { name, action }));
      announce(`${CONFIRMATIONS[action]} ${visible(name)}.`);
    } catch (error) {
      refusal.append(element("p", { class: "bad", role: "alert" }, explained(error)));
    }
  }

  return {
    item: element("li", { tabindex: -1 }, facts, problems, buttons, waiting, refusal, runs.details),
    show(job, now, mayChange) {
      paused = job.paused;
      update(facts, [job, next(job, now), last(job.last, now)], described);
      const messages = problemsOf(job).map((text) => (mayChange ? withoutAdvice(text, job.rerun_advice) : text));
      update(problems, messages, (texts) => texts.map((text) => element("p", { class: "bad" }, readable(text))));
      update(waiting, reasonsToWait(job), (texts) => texts.map((text) => element("p", { class: "busy" }, text)));
      update(pause, paused ? "Resume" : "Pause", (label) => label);
      buttons.hidden = !mayChange;
      runs.refresh();
    },
  };
}

const problemsOf = (job) => Object.values(job.problems);

/** Drop the CLI command from the end of a message, for a user who has the "Run now" button instead. */
const withoutAdvice = (text, advice) => (text.endsWith(`; ${advice}`) ? text.slice(0, -`; ${advice}`.length) : text);

/** Explain why a requested run has not started. Starting a run clears `asked`, so a busy job is busy with another run. */
function reasonsToWait(job) {
  if (!job.asked) return [];
  const reasons = [];
  if (job.last && job.busy) {
    const running = `This job is still running on ${visible(job.last.node)}, since ${moment(job.last.started)}.`;
    reasons.push(`${running} The requested run is queued and will start after that run ends.`);
  }
  if (!job.processes) {
    reasons.push("No process is available to run this job. The requested run is queued and will start once there is one.");
  }
  return reasons;
}

function next(job, now) {
  if (!job.processes) return `${job.paused ? "paused; " : ""}no process runs this job`;
  if (job.when === "forever" && job.busy) return job.paused ? "pausing" : "restarts if it stops";
  if (job.paused && !job.asked) return "paused";
  if (job.problems.overdue) return "overdue";
  if (job.next === null && !job.retry_at && !job.asked) return "no run is planned";
  const what = job.retry_at && !job.paused ? "retry" : "next run"; // scheduled runs wait for a pending retry
  const wait = job.asked ? 0 : (job.retry_at ?? job.next ?? now) - now;
  return `${what} ${wait > 0 ? `in ${duration(Math.ceil(wait))}` : job.busy ? "after this run" : "now"}`;
}

function last(run, now) {
  if (!run) return "no runs yet";
  const started = `${run.attempt > 1 ? `attempt ${run.attempt} ` : ""}started ${duration(now - run.started)} ago`;
  return `${started} on ${visible(run.node)}${run.duration_s === null ? "" : `, took ${took(run)}`}`;
}

function described([job, nextRun, lastRun]) {
  // A green "done" would suggest that a paused job is running normally. Every other outcome still matters.
  const outcome = job.last && !(job.paused && job.last.outcome === "done") && outcomeOf(job.last);
  const state = element("span", {}, outcome, job.paused && element("span", { class: "badge paused" }, "paused"));
  return [
    element("p", {}, element("span", { class: "name" }, visible(job.name)), state),
    element("small", { title: moment(job.retry_at ?? job.next) }, `${visible(job.when)}; ${nextRun}`),
    element("small", { title: moment(job.last?.started) }, lastRun),
  ];
}
