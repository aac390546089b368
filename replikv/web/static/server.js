// The client for the dashboard server's API.

const ANSWER_MS = 15_000;

/** An error response from the server. `peer` is false if the peer itself is unreachable. */
export class Refused extends Error {
  constructor(answer) {
    super(answer.message);
    this.peer = answer.peer !== false;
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

export const hasToken = () => sessionStorage.getItem("replikv-token") !== null;

// Avoid the Authorization header, which may carry the login for the application that mounts the dashboard.
const credentials = () => (hasToken() ? { "Replikv-Token": sessionStorage.getItem("replikv-token") } : {});

export function read(name, parameters = {}) {
  const options = { headers: credentials(), signal: AbortSignal.timeout(ANSWER_MS) };
  return answered(fetch(`api/${name}?${new URLSearchParams(parameters)}`, options));
}

export function change(name, values) {
  return answered(fetch(`api/${name}`, { method: "POST", headers: credentials(), body: JSON.stringify(values) }));
}

async function answered(request) {
  const response = await request;
  if (response.ok) return response.json();
  const text = await response.text();
  let answer;
  try {
    answer = JSON.parse(text);
  } catch {
    answer = { message: text || response.statusText };
  }
  throw new Refused(answer);
}
