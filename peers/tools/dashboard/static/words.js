// Numbers and names as people read them. No drawing, no state.

const UNITS = ["B", "kB", "MB", "GB", "TB", "PB"];

/** Bytes with a decimal unit, three significant digits. */
export function bytes(count) {
  if (count === null || count === undefined) return "–";
  let unit = 0;
  while (count >= 999.5 && unit < UNITS.length - 1) {
    count /= 1000;
    unit += 1;
  }
  return `${unit === 0 || count >= 100 ? Math.round(count) : count.toPrecision(3)} ${UNITS[unit]}`;
}

/** A count, shortened from ten thousand on. */
export function number(count) {
  if (count === null || count === undefined) return "–";
  if (count >= 999.5e9) return `${(count / 1e12).toPrecision(3)} T`;
  if (count >= 999.5e6) return `${(count / 1e9).toPrecision(3)} B`;
  if (count >= 999500) return `${(count / 1e6).toPrecision(3)} M`;
  if (count >= 9999.5) return `${(count / 1e3).toPrecision(3)} k`;
  return count.toLocaleString("en", { maximumFractionDigits: count < 10 && count % 1 ? 2 : 0 });
}

const COUNTRIES = new Intl.DisplayNames("en", { type: "region", fallback: "none" });
const MOST_COUNTRIES = 8;

/** ISO 3166 codes with their countries' names; only the number of many. */
export function countries(codes) {
  if (codes.length > MOST_COUNTRIES) return `${codes.length} jurisdictions`;
  const name = (code) => (code === "ZZ" ? "no country named" : /^[A-Z]{2}$/.test(code) && COUNTRIES.of(code));
  return codes.map((code) => (name(code) ? `${code} (${name(code)})` : code)).join(", ");
}

/** A loss or another figure with a fixed number of digits. */
export function fixed(value, digits = 3) {
  return value === null || value === undefined ? "–" : value.toFixed(digits);
}

/** A change, always with its sign. */
export function signed(value) {
  return `${value < 0 ? "−" : "+"}${fixed(Math.abs(value))}`;
}

/** Text that is cut to a number of characters. It keeps its end, since names often differ only there. */
export function shortened(text, most) {
  const characters = [...text];
  return characters.length > most ? `${characters.slice(0, most - 4).join("")}…${characters.slice(-3).join("")}` : text;
}

export function seconds(value) {
  if (value === null || value === undefined) return "–";
  return value < 9.95 ? `${value.toFixed(2)} s` : `${value.toFixed(value < 99.5 ? 1 : 0)} s`;
}

/** How long ago, roughly. */
export function ago(value) {
  if (value === null) return "–";
  if (value < 8) return "now";
  if (value < 90) return `${Math.round(value)} s ago`;
  if (value < 5400) return `${Math.round(value / 60)} min ago`;
  return value < 172800 ? `${Math.round(value / 3600)} h ago` : `${Math.round(value / 86400)} days ago`;
}

export function clock(unixSeconds) {
  return unixSeconds ? new Date(unixSeconds * 1000).toLocaleTimeString("en", { hour12: false }) : "–";
}
