// Asks the server of this page.

const ANSWER_MS = 15_000;

/** An answer that says what is wrong. `peer` is false if the peer itself cannot be reached. */
export class Refused extends Error {
  constructor(answer) {
    super(answer.message);
    this.peer = answer.peer !== false;
  }
}

// The token comes with the address, behind the #, which browsers do not send. Then it leaves the address.
function takeToken() {
  const given = /^#token=(.+)$/.exec(location.hash);
  if (!given) return;
  sessionStorage.setItem("replikv-token", decodeURIComponent(given[1]));
  history.replaceState(null, "", location.pathname);
}

takeToken();
addEventListener("hashchange", takeToken); // the link was opened where the page is shown already

export const hasToken = () => sessionStorage.getItem("replikv-token") !== null;

// Not as Authorization, which may carry the login of the application that has mounted the page.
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
