// The table of shards.

import { byId, showRows, write } from './dom.js';
import { recent } from './rates.js';
import { describe } from './status.js';
import { bytes, count, duration, number, percent, plain } from './text.js';

/** @import { Cell } from './dom.js' */
/** @import { Sample, Shard } from './types.js' */

const SLOTS = 16384;
/** Ten samples. Shares of fewer would be chance. */
const REQUESTS_MIN = 320;

/** @type {Record<string, string | undefined>} */
const ILLNESSES = { unable: 'is unable to commit', refused: 'refuses connections', silent: 'is silent' };

/**
 * @param {Sample} sample
 * @param {readonly Sample[]} samples
 */
export function showShards(sample, samples) {
  const ordering = sample.problems.find(problem => problem.name === 'pipeline_order');
  byId('shards-note').hidden = !ordering;
  write('shards-note', ordering ? describe(ordering).join('. ') : '');
  const before = recent(samples).shards;
  /** @param {Shard} shard */
  const requests = shard => Math.max(0, shard.requests - (before.find(other => other.name === shard.name)?.requests ?? 0));
  const total = sample.shards.reduce((sum, shard) => sum + requests(shard), 0);
  showRows('shards', sample.shards, shard => shard.name, shard => {
    const replicas = shard.replicas.length ? `, replicas ${shard.replicas.join(', ')}` : '';
    const share = requests(shard) / total;
    return [
      { text: plain(shard.name), isName: true, small: `primary ${shard.address}${replicas}` },
      slots(shard),
      memory(shard),
      total >= REQUESTS_MIN ? { text: percent(share), parts: [[0, share]] } : '–',
      shard.instantaneous_ops_per_sec === null ? '–' : `${number(shard.instantaneous_ops_per_sec)} /s`,
      condition(shard),
    ];
  });
}

/**
 * @param {Shard} shard
 * @returns {Cell}
 */
function slots(shard) {
  const owned = shard.slots.reduce((sum, [first, last]) => sum + last - first + 1, 0);
  return {
    text: `${count(owned, 'slot')}, ${Math.round(owned / SLOTS * 100)} % of all`,
    tone: shard.up ? '' : 'bad',
    parts: shard.slots.map(([first, last]) => [first / SLOTS, (last + 1) / SLOTS]),
  };
}

/**
 * @param {Shard} shard
 * @returns {Cell}
 */
function memory({ used_memory: used, maxmemory: limit }) {
  if (used === null) return { text: '–' };
  if (!limit) return { text: bytes(used), small: 'no limit' };
  return { text: bytes(used), small: `of ${bytes(limit)}`, tone: used > limit * .9 ? 'warn' : '', parts: [[0, Math.min(1, used / limit)]] };
}

/**
 * @param {Shard} shard
 * @returns {Cell}
 */
function condition(shard) {
  if (shard.busy) return { text: 'busy', tone: 'bad', small: 'runs a script' };
  const illness = ILLNESSES[shard.health];
  if (!shard.up) return { text: 'no answer', tone: 'bad', small: illness };
  const text = shard.latency_us === null ? 'late' : duration(shard.latency_us / 1000);
  if (illness) return { text, tone: 'bad', small: illness };
  if (shard.unprotected) return { text, tone: 'warn', small: 'unprotected: no replica is in sync' };
  return { text, tone: shard.latency_us === null ? 'warn' : '' };
}
