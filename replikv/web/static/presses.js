// Makes a double click, or a held or repeated Enter key, count as one press.
// This applies to the whole page, because the second press often lands on something that the first one put there: a
// confirmation, a dialog's backdrop, or a field in which Enter saves.

const REPEAT_MS = 500;
/** How far apart two taps can be. Not every browser counts taps in `event.detail`. */
const REPEAT_PX = 16;
const ACTIONS = "button, a, summary";

/** The latest mousedown or keydown event, or null if the user has edited something since. */
let last = null;
let isClickIgnored = false;

export function begin() {
  const listen = (type, listener) => addEventListener(type, listener, { capture: true });
  listen("mousedown", (event) => {
    const isNear = Math.hypot(event.x - last?.x, event.y - last?.y) < REPEAT_PX;
    const isRepeat = last?.type === "mousedown" && (event.detail > 1 || (isNear && isSoon(event)));
    isClickIgnored = isRepeat && event.button === 0 && (isClickIgnored || isAction(last) || isAction(event));
    if (isClickIgnored) ignore(event); // which keeps the focus where the first click put it
    last = event;
  });
  listen("click", (event) => {
    if ((isClickIgnored && event.detail > 0) || event.target.closest("[aria-disabled]")) ignore(event);
  });
  listen("keydown", (event) => {
    const isRepeat = event.key === last?.key && (event.repeat || isSoon(event));
    if (isRepeat && (event.key === "Enter" || (event.key === " " && (last.defaultPrevented || isAction(last))))) ignore(event);
    last = event;
  });
  listen("input", (event) => {
    if (event.target.type !== "checkbox") last = null; // a checkbox can make the save bar appear under the pointer
  });
}

const isSoon = (event) => event.timeStamp - last.timeStamp < REPEAT_MS;

const isAction = (event) => event.target.closest(ACTIONS) !== null;

function ignore(event) {
  event.preventDefault();
  event.stopPropagation();
}

/**
 * Disable buttons until a request fails, or until shortly after it succeeds, so that an impatient user does not send it
 * twice. Return the request's result. Unlike the `disabled` attribute, this leaves the focus where it is.
 */
export async function disabling(buttons, request) {
  const enable = () => buttons.forEach((button) => button.removeAttribute("aria-disabled"));
  for (const button of buttons) button.setAttribute("aria-disabled", "true");
  try {
    const result = await request;
    setTimeout(enable, REPEAT_MS);
    return result;
  } catch (error) {
    enable();
    throw error;
  }
}
