// Computes rates, shares and latencies from two samples.

import { duration } from './text.js';

/** @import { Calls, Latency, Sample } from './types.js' */

/** So many samples make half a minute. */
const RECENT = 15;

/** @param {readonly Sample[]} samples Gives the one of half a minute ago, or else the oldest. */
export const recent = samples => samples[Math.max(0, samples.length - 1 - RECENT)];

/**
 * The calls as they were half a minute before `sample`. weft keeps them, so a page that has just been opened has them too.
 * @param {Sample} sample
 * @returns {Calls}
 */
export const earlier = sample => sample.earlier ?? { uptime_ms: 0, latencies: {}, cross_shard_calls: {} };

/**
 * How much the metrics have grown whose names begin with `prefix`.
 * @param {string} prefix
 * @param {Sample} from
 * @param {Sample} to
 */
export function increase(prefix, from, to) {
  let sum = 0;
  for (const [name, value] of Object.entries(to.metrics)) {
    if (name.startsWith(prefix)) sum += value - (from.metrics[name] ?? 0);
  }
  return Math.max(0, sum);
}

/**
 * The same for each second.
 * @param {string} prefix
 * @param {Sample} from
 * @param {Sample} to
 */
export function rate(prefix, from, to) {
  const seconds = (to.uptime_ms - from.uptime_ms) / 1000;
  return seconds > 0 ? increase(prefix, from, to) / seconds : 0;
}

/**
 * The share of the transactions that have crossed shards. Both counts are exact.
 * @param {Sample} from
 * @param {Sample} to
 */
export function crossShardShare(from, to) {
  // An attempt that has met a lock or a fence is made again.
  const retried = ['aborted_locked', 'aborted_fenced'].map(outcome => `weft_txn_total{kind="two_phase",outcome="${outcome}"}`);
  const retries = retried.reduce((sum, name) => sum + increase(name, from, to), 0);
  const crossing = increase('weft_txn_total{kind="two_phase"', from, to) - retries;
  return crossing > 0 ? crossing / (increase('weft_txn_total', from, to) - retries) : 0;
}

/**
 * The calls of one command, or of all, between two moments.
 * @param {Calls} from
 * @param {Calls} to
 * @param {string} [command]
 */
export function durations(from, to, command) {
  /** @type {Latency} */
  const total = { count: 0, buckets: [] };
  for (const [name, latency] of Object.entries(to.latencies)) {
    if (command && name !== command) continue;
    const before = from.latencies[name];
    total.count += latency.count - (before?.count ?? 0);
    for (const [index, [bound, count]] of latency.buckets.entries()) {
      total.buckets[index] ??= [bound, 0];
      total.buckets[index][1] += count - (before?.buckets[index][1] ?? 0);
    }
  }
  return total;
}

/**
 * The bound within which this part of the calls was done.
 * @param {number} part
 * @param {Latency} latency
 */
export function within(part, { count, buckets }) {
  if (!count) return '–';
  const bucket = buckets.find(([, done]) => done >= count * part);
  return bucket ? `≤ ${duration(bucket[0] * 1000)}` : `> ${duration(buckets[buckets.length - 1][0] * 1000)}`;
}
