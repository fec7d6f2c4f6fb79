// The hot keys, the hot groups, and the keys with the longest waits for locks.

import { showRows, write } from './dom.js';
import { count, duration, joined, keyName, percent, plain } from './text.js';

/** @import { Cell } from './dom.js' */
/** @import { HotKey, Sample } from './types.js' */

/** @param {Sample} sample */
export function showKeys({ hot_keys: hot }) {
  const none = `No key stands out among the ${count(hot.noted, 'sample')} of the last minute.`;
  const source = hot.keys.length ? 'In the last minute, sampled from one request in 32.' : none;
  write('keys-note', hot.restricted ? `${source} Only keys that you may read are shown.` : source);
  showRows('keys', hot.keys, (_, rank) => rank, entry => [name(entry), share(entry)]);
  showRows('groups', hot.groups, (_, rank) => rank, entry => [name(entry), share(entry)]);
  showRows('lock-waits', hot['lock-waits'], (_, rank) => rank, entry => [name(entry), duration((entry['wait-us'] ?? 0) / 1000)]);
}

/**
 * @param {HotKey} entry
 * @returns {Cell}
 */
function name({ key, group, cut, pattern, shard }) {
  const text = key ?? group ?? '';
  const where = `${pattern ? 'changes with the time, last on ' : ''}shard ${plain(shard)}`;
  return { text: `${keyName(text)}${cut ? '…' : ''}`, isName: true, small: joined(!text && 'the empty name', Boolean(cut) && 'cut after 256 bytes', where) };
}

/**
 * @param {HotKey} entry
 * @returns {Cell}
 */
const share = entry => ({ text: percent(Number(entry.share)), parts: [[0, Number(entry.share)]] });
