// Formats numbers, sizes and times.

export const MISSING = "–";
export const CHUNK_BYTES = 2 ** 20;

const SIZE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

/** @param {number | null | undefined} value */
export function count(value) {
  return value?.toLocaleString("en-US") ?? MISSING;
}

/**
 * @param {number} value
 * @param {string} noun
 */
export function plural(value, noun) {
  return `${count(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/**
 * Returns the exponent of the largest power of 1024 that has a unit and does not exceed `bytes`.
 * @param {number} bytes
 */
export function sizeExponent(bytes) {
  return Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), SIZE_UNITS.length - 1);
}

/** @param {number | null} bytes */
export function size(bytes) {
  if (bytes === null) return MISSING;
  const exponent = sizeExponent(bytes);
  const value = bytes / 1024 ** exponent;
  return `${Number(value.toFixed(value < 100 && exponent > 0 ? 1 : 0))} ${SIZE_UNITS[exponent]}`;
}

/** @param {number} bytesPerSecond */
export function rate(bytesPerSecond) {
  return `${size(bytesPerSecond)}/s`;
}

/**
 * Rounds down, so that 100% means all.
 * @param {number} fraction
 */
export function percent(fraction) {
  return `${Math.floor(fraction * 100 + 1e-9)}%`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds >= 2 * 86400) return `${Math.floor(seconds / 86400)} days`;
  if (seconds >= 2 * 3600) return `${Math.floor(seconds / 3600)} h`;
  return seconds >= 120 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(Math.max(seconds, 0))} s`;
}

/** @param {number} seconds */
export function latency(seconds) {
  return seconds < 1 ? `${(seconds * 1000).toFixed(1)} ms` : `${seconds.toFixed(1)} s`;
}

/**
 * Returns the local time of day.
 * @param {number} unixSeconds
 */
export function clock(unixSeconds) {
  return new Date(unixSeconds * 1000).toLocaleTimeString("en-GB");
}

/** @param {number} unixSeconds */
export function utc(unixSeconds) {
  return `${new Date(unixSeconds * 1000).toISOString().slice(0, 19).replace("T", " ")} UTC`;
}

/** @param {import("./types.js").Build} build */
export function build({ version, commit, feature_level: level }) {
  return version ? `${version}${commit ? `+${commit}` : ""}, level ${level}` : MISSING;
}
