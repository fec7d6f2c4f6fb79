// All requests to the admin port. Their results go to the state.

import { noteAnswer, noteFailure, noteRequest, noteTransaction, openTransaction, state } from './state.js';

/** @import { Failure } from './state.js' */

const PAUSE_MS = 2000;
/** Longer than weft looks for a transaction. */
const TIMEOUT_MS = 40000;

/** An answer that is no success. */
class Refusal extends Error {
  /**
   * @param {number} status
   * @param {{ error?: string, awaited?: string }} answer
   */
  constructor(status, answer) {
    super(answer.error);
    this.status = status;
    this.awaited = answer.awaited;
  }
}

let polling = new AbortController();
let timer = 0;

/** Asks for the figures now, and then every two seconds. It drops a request in flight, which may be of another user. */
export async function poll() {
  polling.abort();
  clearTimeout(timer);
  if (state.isPaused || document.hidden) return;
  polling = new AbortController();
  const { signal } = polling;
  noteRequest();
  const result = await request('console.json', 'GET', signal).then(sample => ({ sample }), error => ({ error }));
  if (signal.aborted) return;
  // Rates need a second sample, so that comes sooner.
  timer = setTimeout(poll, state.samples.length ? PAUSE_MS : PAUSE_MS / 2);
  if ('sample' in result) noteAnswer(result.sample);
  else noteFailure(failure(result.error));
}

/** @param {string} tid */
export async function showTransaction(tid) {
  openTransaction(tid);
  try {
    noteTransaction({ tid, shown: await request(`transactions/${encodeURIComponent(tid)}`, 'GET') });
  } catch (error) {
    noteTransaction({ tid, error: failure(error).message });
  }
}

/** @param {string} tid */
export async function resolveTransaction(tid) {
  noteTransaction({ tid, isResolving: true, error: undefined });
  try {
    noteTransaction({ tid, outcome: await request(`transactions/${encodeURIComponent(tid)}`, 'POST'), isResolving: false });
  } catch (error) {
    noteTransaction({ tid, error: failure(error).message, isResolving: false });
  }
  await poll();
}

/**
 * @param {string} path
 * @param {'GET' | 'POST'} method
 * @param {AbortSignal[]} signals
 */
async function request(path, method, ...signals) {
  const headers = new Headers();
  if (state.login) headers.set('Authorization', state.login.authorization);
  if (method === 'POST') headers.set('X-Weft-Console', '1');
  const signal = AbortSignal.any([...signals, AbortSignal.timeout(TIMEOUT_MS)]);
  const answer = await fetch(path, { method, headers, signal, cache: 'no-store', credentials: 'omit' });
  const data = await answer.json();
  if (!answer.ok) throw new Refusal(answer.status, data);
  return data;
}

/**
 * @param {unknown} error
 * @returns {Failure}
 */
function failure(error) {
  if (!(error instanceof Refusal)) return { kind: 'silent', message: 'No answer has come from weft.' };
  if (error.awaited) return { kind: 'starting', message: `It waits for ${error.awaited}.` };
  return { kind: error.status === 401 ? 'login' : 'refused', message: error.message };
}
