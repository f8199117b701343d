// Numbers and names as text. `null` stands for a value that is not known.

export const UNKNOWN = "–";

const whole = new Intl.NumberFormat("en");
const threeDigits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const clock = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });

export const count = (value) => whole.format(value);
export const short = (value) => compact.format(value).replace("K", "k");
export const counted = (value, noun) => `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
export const timeOfDay = (unixMs) => clock.format(unixMs);
export const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}${text.endsWith(".") ? "" : "."}`;

export function rate(perSecond) {
  if (perSecond === null) return UNKNOWN;
  return `${count(perSecond < 10 ? Math.round(perSecond * 10) / 10 : Math.round(perSecond))}/s`;
}

/** Two significant digits, as in `status.sizing`. */
export function percent(share) {
  const value = 100 * share;
  const decimals = value >= 9.95 ? 0 : value >= 0.995 ? 1 : 2;
  return `${value.toFixed(decimals)} %`;
}

export function latency(microseconds) {
  if (microseconds === null) return UNKNOWN;
  if (microseconds < 999.5) return `${Math.round(microseconds)} µs`;
  if (microseconds < 999_500) return `${threeDigits.format(microseconds / 1e3)} ms`;
  return `${threeDigits.format(microseconds / 1e6)} s`;
}

export function duration(ms) {
  const seconds = Math.round(ms / 1000);
  if (seconds < 120) return `${seconds} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

/** Such as `12.5 of 64 MiB`. */
export function memory(used, budget) {
  const unit = budget >= 2 ** 30 ? { name: "GiB", bytes: 2 ** 30 } : { name: "MiB", bytes: 2 ** 20 };
  const inUnit = (bytes) => count(Math.round((10 * bytes) / unit.bytes) / 10);
  return `${inUnit(used)} of ${inUnit(budget)} ${unit.name}`;
}

/** Returns a function that drops the domain from a member's name, if all members have that domain. */
export function nameShortener(stats) {
  const domain = stats.member.match(/\..*[a-z].*/i)?.[0];
  const isShared = domain !== undefined && stats.members.every((member) => member.name.endsWith(domain));
  return (name) => (isShared ? name.replace(domain, "") : name);
}
