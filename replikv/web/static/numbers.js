// Parsing of typed numbers. They stay text throughout, because JavaScript would round large or precise numbers.

const WHOLE = /^[+-]?\d+$/;
const DECIMAL = /^([+-]?)(?=[.,]?\d)(\d*)(?:([.,])(\d*))?(e[+-]?\d+)?$/i;
const NOT_FINITE = /^[+-]?(inf|infinity|nan)$/i;
/** Refused in every locale, because a page cannot tell which convention its user follows, only the browser's. */
const AMBIGUOUS = /^[+-]?[1-9]\d{0,2}[.,]\d{3}$/;

/** Whether the browser's locale or its preferred language uses a decimal comma. The two can differ. */
export function usesDecimalComma() {
  return [undefined, navigator.language].some((locale) => {
    try {
      return (1.5).toLocaleString(locale).includes(",");
    } catch {
      return false; // the system's language is not a valid tag, such as "en-US@posix"
    }
  });
}

/**
 * Return `{text}` with the number in JSON syntax, or `{problem}` with advice on how to write it.
 * `whole` allows only integers, `comma` allows a decimal comma, and `secret` keeps the digits out of the advice.
 */
export function parseNumber(typed, { whole, comma, secret }) {
  const text = typed.trim().replace("\u2212", "-");
  if (whole && !WHOLE.test(text)) return { problem: "Enter a whole number without separators, such as 1000." };
  if (NOT_FINITE.test(text)) return { text };

  const [isNumber, sign, digits, mark, fraction, exponent = ""] = DECIMAL.exec(text) ?? [];
  if (AMBIGUOUS.test(text)) {
    const [before, after] = secret ? ["1", "125"] : text.split(mark);
    const decimal = after.endsWith("0") ? `${before}.${after}`.replace(/\.?0+$/, "") : `${before}.${after}0`;
    const advice = `Write ${before}${after} if it separates thousands, or ${decimal} if it marks decimals.`;
    return { problem: `${secret ? `As in ${before}${mark}${after}, the` : "The"} “${mark}” is ambiguous. ${advice}` };
  }
  if (!isNumber || (mark === "," && !comma)) {
    return { problem: `Enter a number without thousands separators, such as 1000 or ${comma ? "1,5" : "1.5"}.` };
  }
  const number = `${sign.replace("+", "")}${BigInt(digits)}${fraction ? `.${fraction}` : ""}${exponent}`;
  return exponent && !Number.isFinite(Number(number)) ? { problem: "This number is too large." } : { text: number };
}
