// The client for the dashboard server's API.

const ANSWER_MS = 15_000;

/** An error response. */
export class Refused extends Error {
  constructor(answer, { denied, foreign }) {
    super(answer.message);
    /** Whether the user is not signed in, or lacks permission. */
    this.denied = denied;
    /** Whether the response came from something in front of the dashboard, such as the application's login. */
    this.foreign = foreign;
    /** For settings: the keys that someone else has changed, or the reasons for invalid values by key. */
    this.conflicts = answer.conflicts;
    this.errors = answer.errors;
  }
}

// The token arrives in the URL fragment, which browsers never send to the server. Save it, then remove it from the URL.
function takeToken() {
  const given = /^#token=(.+)$/.exec(location.hash);
  if (!given) return;
  sessionStorage.setItem("replikv-token", decodeURIComponent(given[1]));
  history.replaceState(null, "", location.pathname);
}

takeToken();
addEventListener("hashchange", takeToken); // the link was opened in a tab that already shows the dashboard

function request(path, options, headers) {
  // Avoid the Authorization header, which may carry the login for the application that mounts the dashboard.
  const token = sessionStorage.getItem("replikv-token");
  const all = { "Replikv-Request": "1", ...(token !== null && { "Replikv-Token": token }), ...headers };
  // The API never redirects, so a redirect leads to a login page, possibly on a site that the page may not contact.
  return fetch(`api/${path}`, { ...options, headers: all, redirect: "manual" }).then(answered);
}

export function read(name, parameters = {}) {
  return request(`${name}?${new URLSearchParams(parameters)}`, { signal: AbortSignal.timeout(ANSWER_MS) });
}

export function change(name, values) {
  return request(name, { method: "POST", body: JSON.stringify(values) }, { "Content-Type": "application/json" });
}

async function answered(response) {
  const type = response.headers.get("Content-Type") ?? "";
  const answer = type.includes("json") ? await response.json() : null;
  if (response.ok && answer) return answer;
  const foreign = typeof answer?.message !== "string";
  const denied = response.ok || response.type === "opaqueredirect" || [401, 403].includes(response.status);
  const text = foreign && type.startsWith("text/plain") && (await response.text());
  const message = text || `The server responded with status ${response.status}`;
  throw new Refused(foreign ? { message } : answer, { denied, foreign: foreign && !text });
}
