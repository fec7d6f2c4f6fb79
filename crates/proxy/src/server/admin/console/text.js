// Figures and names as text.

/** @param {number} value */
export const number = value => Math.round(value).toLocaleString('en');

/** @param {number} value */
export const perSecond = value => value > 0 && value < 10 ? value.toFixed(1) : number(value);

/** @param {number} share From 0 to 1. */
export const percent = share => `${+(share * 100).toPrecision(2)} %`;

/**
 * @param {number} value
 * @param {string} one
 */
export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

/** @param {number} ms */
export function duration(ms) {
  if (ms < 1000) return `${+ms.toPrecision(ms < 1 ? 2 : 3)} ms`;
  const seconds = ms / 1000;
  if (seconds < 120) return `${seconds < 10 ? +seconds.toPrecision(2) : Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

/** @param {number} ms */
export const ago = ms => ms < 1000 ? 'just now' : `${duration(ms)} ago`;

/** @param {number} value */
export function bytes(value) {
  const units = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  let power = 0;
  while (value >= 1024 && power < units.length - 1) {
    value /= 1024;
    power += 1;
  }
  return `${+value.toPrecision(3)} ${units[power]}`;
}

/** @param {string} text What users wrote. Its control characters and unusual blanks become visible. */
export const plain = text => text.replace(/(?! )[\p{C}\p{Z}]/gu, char => `\\u{${char.codePointAt(0)?.toString(16)}}`);

/** @param {string} name A key. It gets quotes if it is empty, or if its blanks or quotes could be misread. */
export const keyName = name => /^[^ "]+$/.test(name) ? plain(name) : `"${plain(name.replace(/["\\]/g, '\\$&'))}"`;

/** @param {string} name A command as weft names it, such as `client|list`. */
export const commandName = name => plain(name.toUpperCase().replace('|', ' '));

/** @param {(string | false | null | undefined)[]} parts Those that are not empty make one line. */
export const joined = (...parts) => parts.filter(Boolean).join(' · ');
