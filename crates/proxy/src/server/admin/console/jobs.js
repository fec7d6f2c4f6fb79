// A reshard or a migration.

import { byId, showList, write } from './dom.js';
import { ago, count, duration, number, plain } from './text.js';

/** @import { Reshard, Sample } from './types.js' */

/** @param {Sample} sample */
export function showMigration({ migration }) {
  byId('migration').hidden = !migration;
  write('migration-note', migration ? migration.lines.map(line => `${plain(line)}.`).join(' ') : '');
}

/** @param {Sample} sample */
export function showReshard({ reshard, last_reshard: last, problems }) {
  byId('reshard').hidden = !reshard && !last;
  const moves = reshard?.moves.map(({ from, to, slots }) => [`Still to move from ${plain(from)} to ${plain(to)}: ${count(slots, 'slot')}`]) ?? [];
  if (reshard?.changes_rules) moves.push(['Keys move to where the new affinity rules place them.']);
  showList('reshard-moves', moves);
  if (reshard) {
    const hasStopped = problems.some(problem => problem.name === 'reshard_stopped');
    write('reshard-note', `${hasStopped ? 'It has stopped.' : progress(reshard)} Keys moved: ${number(reshard.keys)}.`);
  } else if (last) {
    write('reshard-note', `It was ${last.complete ? 'completed' : 'cancelled'} ${ago(last.ms_ago)}.`);
  }
}

/** @param {Reshard} reshard */
function progress({ paused, cancelled, percent, left_ms: left }) {
  if (paused) return 'It is paused.';
  if (cancelled) return 'It is cancelled, and deletes its copies.';
  if (percent === null) return 'It is under way.';
  return `${percent} % done, ${left === null ? 'the time left is not known yet' : `about ${duration(left)} left`}.`;
}
