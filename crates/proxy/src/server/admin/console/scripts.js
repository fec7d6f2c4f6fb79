// The table of scripts.

import { byId, showRows } from './dom.js';
import { ago, count, duration, joined, keyName, percent, plain } from './text.js';
import { clientCell } from './waits.js';

/** @import { Cell } from './dom.js' */
/** @import { Sample, Script, ScriptDetails } from './types.js' */

const COSTLIEST_MAX = 10;
const SLOWEST_MAX = 5;

/** @param {Script} script */
const msPerCall = script => script['time-us'] / script.calls / 1000;

/** @param {Sample} sample */
export function showScripts({ scripts, script_details: details }) {
  const costliest = (scripts ?? []).filter(script => script.calls);
  const slowest = costliest.toSorted((one, other) => msPerCall(other) - msPerCall(one));
  const shown = slowest.filter((script, rank) => rank < SLOWEST_MAX || costliest.indexOf(script) < COSTLIEST_MAX);
  byId('scripts-section').hidden = !shown.length;
  showRows('scripts', shown, script => script.script, script => {
    const { first_line: line, slowest: call } = details?.[script.script] ?? {};
    const spanning = script['spanning-calls'] / script.calls;
    return [
      // Nothing in this cell changes, so a selection of the digest stays.
      { text: plain(line ?? ''), isName: true, code: plain(script.script) },
      { text: duration(msPerCall(script)), small: count(script.calls, 'call') },
      slowestCall(call),
      { text: percent(spanning), parts: [[0, spanning]], small: `${(script.runs / script.calls).toFixed(1)} runs per call` },
      { text: plain(advice(script)) || '–', isName: true, small: joined(...script.keys.map(keyName)) },
    ];
  });
}

/**
 * @param {ScriptDetails['slowest'] | undefined} call
 * @returns {Cell}
 */
function slowestCall(call) {
  if (!call) return { text: '–' };
  const client = clientCell(call.caller);
  return { ...client, small: joined(client.small, `took ${duration(call.took_ms)}, ${ago(call.ms_ago)}`) };
}

/** @param {Script} script */
function advice({ 'hash-tag': tag, affinity }) {
  return [tag && `hash tag ${tag}`, affinity && `affinity rule ${affinity}`].filter(Boolean).join(', or ');
}
