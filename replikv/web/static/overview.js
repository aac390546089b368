// The overview panels: health, key figures, members, lock holders and recent changes.

import { chart } from "./chart.js";
import { byId, count, duration, element, update, visible } from "./dom.js";
import { reveal } from "./jobs.js";
import { keyRow, rowHead } from "./rows.js";

const SAMPLES = 150;
const RECENT = 5;
const HOLDERS = 50;

/** The peer's counters from the most recent polls. */
let samples = [];

export function show(found) {
  const { status } = found;
  document.title = `${found.doctor.length ? "(!) " : ""}${visible(status.node_id)} – replikv`;
  update(byId("peer"), status.node_id, (name) => `seen by ${visible(name)}`);
  update(byId("health"), [problemsOf(found), found.notices], health);
  figures(found);
  update(byId("members"), membersOf(status), members);
  update(byId("holders"), found.holders, holders);
  update(byId("changes"), found.changes, changes);
}

/** Return the findings. A job's problem is reduced to the job and the kind, because the Jobs panel has the message. */
function problemsOf({ doctor, jobs }) {
  const ofJobs = new Map();
  for (const { name, problems } of jobs) {
    for (const [kind, text] of Object.entries(problems)) ofJobs.set(text, { name, kind });
  }
  return doctor.map((text) => ofJobs.get(text) ?? { text });
}

function jobProblem({ name, kind }) {
  function click(event) {
    event.preventDefault();
    reveal(name);
  }
  return ["Job ", element("a", { href: "#jobs-section", click }, visible(name)), `: ${visible(kind)}`];
}

function health([problems, notices]) {
  return [
    !problems.length && element("p", { class: "good" }, "This peer has found no problems."),
    ...problems.map((problem) => element("p", { class: "bad" }, problem.kind ? jobProblem(problem) : visible(problem.text))),
    ...notices.map((notice) => element("p", { class: "busy" }, `Notice: ${visible(notice)}`)),
  ];
}

// -- figures ----------------------------------------------------------------------------------------------------------

function figures({ at, status, latency }) {
  const last = samples.at(-1);
  const calls = latency.counts.reduce((sum, each) => sum + each, 0);
  if (at === last?.at) return; // the same cached response as last time
  if (last && (status.revision < last.revision || calls < last.calls || at < last.at)) samples = []; // peer restarted
  samples = [...samples, { at, revision: status.revision, calls, spent: latency.sum }].slice(-SAMPLES - 1);

  const rates = between(([one, next]) => (next.revision - one.revision) / (next.at - one.at));
  const times = between(([one, next]) => mean(one, next));
  const now = samples.at(-1);
  const before = samples.at(-1 - RECENT) ?? samples[0];
  const rate = now === before ? null : (now.revision - before.revision) / (now.at - before.at);
  const time = mean(before, now);
  byId("figures").replaceChildren(
    figure(
      "Leader",
      status.leader ? visible(status.leader) : element("em", {}, "none"),
      `term ${count(status.term)}, for ${duration(status.leader_for_s)}`,
    ),
    figure("Keys", count(status.keys), "in the map"),
    figure("Changes/s", rate === null ? "…" : decimal(rate), `revision ${count(status.revision)}`, chart(rates, "Changes per second")),
    figure("Put latency", time === null ? "–" : `${decimal(time)} ms`, "on this peer", chart(times, "Put latency over time")),
  );
}

const between = (measure) => samples.slice(1).map((sample, index) => measure([samples[index], sample]));

const mean = (one, next) => (next.calls > one.calls ? ((next.spent - one.spent) / (next.calls - one.calls)) * 1000 : null);

const decimal = (number) => (number && number < 10 ? number.toFixed(1) : count(Math.round(number)));

function figure(name, value, below, drawn) {
  const words = element("div", {}, element("h2", {}, name), element("strong", {}, value), element("small", {}, below));
  return element("div", {}, words, drawn);
}

// -- members ----------------------------------------------------------------------------------------------------------

function membersOf(status) {
  const rows = Object.entries(status.members).map(([name, member]) => {
    const progress = status.progress[name];
    const own = name === status.node_id;
    const behind = own ? status.commit_index - status.applied_index : status.last_index - progress?.match_index;
    return {
      ...member,
      name,
      own,
      role: name === status.leader ? "leader" : member.role,
      behind: own || progress ? Math.max(0, behind) : null,
      snapshot: progress?.state === "snapshot",
    };
  });
  rows.sort((one, other) => (one.name < other.name ? -1 : 1));
  return { rows, leader: status.leader, leads: status.leader === status.node_id };
}

function members({ rows, leader, leads }) {
  const zones = rows.some((row) => row.zone);
  const table = element(
    "table",
    {},
    element(
      "thead",
      {},
      element(
        "tr",
        {},
        element("th", { scope: "col" }, "Member"),
        element("th", { scope: "col" }, "Role"),
        zones && element("th", { scope: "col", class: "wide" }, "Zone"),
        element("th", { scope: "col", title: "Number of log entries the member is behind" }, "Behind"),
        element("th", { scope: "col" }, "Health"),
      ),
    ),
    element("tbody", {}, rows.map((row) => memberRow(row, zones))),
  );
  const note = leader && !leads && rows.length > 1;
  return [
    table,
    note && element("p", { class: "note" }, `Only the leader, ${visible(leader)}, knows how far the others are behind.`),
  ];
}

function memberRow(row, zones) {
  const [mark, words] = row.own
    ? ["good", "this peer"]
    : !row.reachable
      ? ["bad", "unreachable"]
      : row.snapshot
        ? ["busy", "receiving a snapshot"]
        : ["good", "connected"];
  return element(
    "tr",
    {},
    element(
      "th",
      { scope: "row" },
      visible(row.name),
      element("small", { class: row.zone ? "wide" : "" }, visible(row.address)),
      row.zone && element("small", { class: "narrow" }, visible(row.zone)),
    ),
    element("td", { class: row.role === "leader" ? "leader" : "" }, row.role),
    zones && element("td", { class: "wide" }, visible(row.zone) || "–"),
    element("td", { class: "number" }, row.behind === null ? "–" : count(row.behind)),
    element("td", {}, element("span", { class: mark }, words)),
  );
}

// -- holders and changes ----------------------------------------------------------------------------------------------

function holders(found) {
  if (!found.length) return element("p", { class: "note" }, "None are currently held.");
  const more = found.length - HOLDERS;
  return [holderList(found.slice(0, HOLDERS)), more > 0 && element("p", { class: "note" }, `and ${count(more)} more`)];
}

function holderList(found) {
  return element(
    "ul",
    { class: "holders" },
    found.map(({ kind, name, holders: held, waiters, waiting }) =>
      element(
        "li",
        {},
        element("span", { class: "name" }, visible(name), element("small", {}, kind)),
        element(
          "span",
          {},
          held.map(contender).join(", "),
          waiting > 0 && element("small", {}, queue(waiters, waiting)),
        ),
      ),
    ),
  );
}

/** Name a holder or waiter by its owner value or, failing that, its process. An etcd client's value is empty. */
function contender({ owner, node, token }) {
  if (owner !== "null" && owner !== '""') return visible(unquoted(owner));
  if (!node) return `unknown process (token ${token})`;
  return owner === "null" ? visible(node) : `a client of ${visible(node)}`;
}

function queue(waiters, waiting) {
  const names = waiters.map(contender).join(", ") + (waiting > waiters.length ? ", …" : "");
  return `${count(waiting)} waiting${waiters.length ? `: ${names}` : ""}`;
}

/** Strip the quotes from a JSON string that contains no escapes. Return any other JSON unchanged. */
const unquoted = (json) => (/^"[^"\\]+"$/.test(json) ? json.slice(1, -1) : json);

function changes(found) {
  if (!found.length) return element("p", { class: "note" }, "No recent changes.");
  return [rowHead(), ...found.map(keyRow)];
}
