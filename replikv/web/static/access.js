// Explanations of what the user may do, and of why a request failed.

import { sentence, visible } from "./dom.js";
import { Refused } from "./server.js";

/** The name of the user who was most recently signed in, or null. */
let user = null;

export function remember(overview) {
  user = overview.user ?? user;
}

/** Whether `replikv page` seems to serve the dashboard, rather than an application that mounts it. */
const isStandalone = () => location.pathname === "/" && user === null;

/** Whether signing in to the application again may fix a failed request. */
export const needsLogin = (error) => error instanceof Refused && error.denied && (error.foreign || user !== null);

export function explained(error) {
  if (needsLogin(error)) return "Your login has expired or does not allow this. Sign in again in another tab, then return here.";
  if (error instanceof Refused) return visible(sentence(error.message, false));
  return `The dashboard server is not responding.${isStandalone() ? " Restart it with “replikv page”." : ""}`;
}

export function readOnlyNote(overview) {
  if (overview.user) return "Read-only: your account can view settings but not change them.";
  if (user !== null) return "Read-only: you are signed out. Sign in again to make changes.";
  if (!isStandalone()) return "Read-only: you do not have permission to change settings here.";
  if (overview.writable) return "Read-only: to make changes, open the link that contains the token.";
  return "Read-only: to make changes, start the dashboard with “replikv page --write”.";
}
