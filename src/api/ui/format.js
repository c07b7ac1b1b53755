// Numbers as people read them.

/** A number of the gateway, which omits zeros. @param {string | undefined} decimal */
export const number = (decimal) => Number(decimal ?? 0);

/** @param {number} value */
export const count = (value) => value.toLocaleString("en-US", { maximumFractionDigits: 0 });

/** Three digits, or more before the point. @param {number} value */
export function rounded(value) {
  return value >= 100 ? count(value) : value.toLocaleString("en-US", { maximumSignificantDigits: 3 });
}

/** @param {number} value @param {string} one */
export const plural = (value, one, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`;

/** In powers of 1000, as the command-line tools print sizes. @param {number} bytes */
export function size(bytes) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  const power = Math.min(Math.floor(Math.log10(Math.max(bytes, 1)) / 3), units.length - 1);
  return `${power ? rounded(bytes / 1000 ** power) : count(bytes)} ${units[power]}`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds > 0 && seconds < 1) return `${rounded(seconds * 1000)} ms`;
  if (seconds < 120) return `${rounded(seconds)} s`;
  if (seconds < 7200) return `${count(seconds / 60)} min`;
  if (seconds < 172800) return `${count(seconds / 3600)} h`;
  return `${count(seconds / 86400)} days`;
}

/** @param {number} part */
export const percent = (part) => (part > 0 && part < 0.001 ? "< 0.1 %" : `${Number((part * 100).toFixed(1))} %`);

/** The id of a member or cluster, as etcdctl prints it. @param {string | undefined} decimal */
export const hexId = (decimal) => BigInt(decimal ?? 0).toString(16);

/** The id of a lease, as etcdctl prints it: 16 characters, with the sign. @param {string} decimal */
export function leaseId(decimal) {
  const hex = hexId(decimal);
  return hex.startsWith("-") ? `-${hex.slice(1).padStart(15, "0")}` : hex.padStart(16, "0");
}
