// The headline: weft's problems while the figures are current, and otherwise why they are not.

import { byId, showList, write } from './dom.js';
import { state } from './state.js';
import { count, plain } from './text.js';
import { describeSuspect } from './waits.js';

/** @import { Problem, Sample } from './types.js' */
/** @import { freshness } from './state.js' */

/** @typedef {{ level: keyof typeof SIGNS, headline: string, lines?: string[][], setup?: string[][] }} Verdict */

const SIGNS = { good: '✓', warn: '!', bad: '✕', waiting: '…' };

/** The problems that a long script causes at its shard. */
const SILENCES = ['unreachable', 'unhealthy', 'busy_script'];

const FAILURES = /** @type {const} */ ({
  login: { level: 'waiting', headline: 'Log in to see the status' },
  starting: { level: 'warn', headline: 'weft is starting' },
  refused: { level: 'bad', headline: 'weft refuses to answer' },
  silent: { level: 'bad', headline: 'weft does not answer' },
});

/** @param {ReturnType<typeof freshness>} judged */
export function showStatus(judged) {
  const { level, headline, lines = [], setup = [] } = verdict(judged);
  byId('status').dataset.level = level;
  write('sign', SIGNS[level]);
  write('headline', headline);
  showList('problems', lines);
  byId('setup').hidden = !setup.length;
  write('setup-title', `${count(setup.length, 'warning')} about the setup`);
  showList('setup-problems', setup);
  const isOld = judged !== 'current' && state.samples.length > 0;
  write('asof', isOld ? `The figures are not current. They are from ${new Date(state.heardAt).toLocaleTimeString()}.` : '');
  document.title = level === 'warn' || level === 'bad' ? `${SIGNS[level]} ${headline} – weft` : 'weft';
}

/** @param {Problem} problem Gives a line, and its explanation. */
export function describe({ servers, problem, meaning, remedy }) {
  const where = servers.length ? `${servers.join(', ')}: ` : '';
  return [`${where}${problem}`, `Meaning: ${meaning}. Remedy: ${remedy}.`].map(text => plain(text).replaceAll('`', ''));
}

/**
 * @param {ReturnType<typeof freshness>} judged
 * @returns {Verdict}
 */
function verdict(judged) {
  const { failure, samples } = state;
  const sample = samples.at(-1);
  if (judged === 'current' && sample) return ofProblems(sample);
  if (judged === 'paused') return { ...sample && ofProblems(sample), level: 'waiting', headline: 'This page is paused' };
  if (judged === 'overdue') return { ...FAILURES.silent, lines: [['It may be frozen or overloaded, or the network may be cut.']] };
  if (!failure) return { level: 'waiting', headline: 'Asking weft …' };
  return { ...FAILURES[failure.kind], lines: failure.kind === 'login' ? [] : [[plain(failure.message).replaceAll('`', '')]] };
}

/**
 * weft sends its problems with the most urgent first. The page adds none of its own, so that it agrees with the alerts.
 * @param {Sample} sample
 * @returns {Verdict}
 */
function ofProblems(sample) {
  const { problems, shards } = sample;
  const urgent = problems.filter(problem => !mayStay(problem));
  const setup = problems.filter(mayStay).map(describe);
  if (!urgent.length) return { level: 'good', headline: `All is well: ${count(shards.length, 'shard answers', 'shards answer')}`, setup };
  const lines = urgent.map(problem => {
    const [line, explanation] = describe(problem);
    const suspect = SILENCES.includes(problem.name) ? describeSuspect(sample, problem.servers) : '';
    return [suspect ? `${line}. ${suspect}` : line, explanation];
  });
  return { level: urgent[0].severity === 'fatal' ? 'bad' : 'warn', headline: urgent[0].summary, lines, setup };
}

/** @param {Problem} problem A setup may be meant to stay as it is. A paused reshard raises no alert either, but has to be ended. */
const mayStay = ({ name, kind, severity }) => kind === 'setup' && severity === 'warning' && name !== 'reshard_paused';
