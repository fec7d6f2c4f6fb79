// Draws the whole page from the state.

import { showClients } from './clients.js';
import { byId, write } from './dom.js';
import { showMigration, showReshard } from './jobs.js';
import { showKeys } from './keys.js';
import { showLogin } from './login.js';
import { showScripts } from './scripts.js';
import { showShards } from './shards.js';
import { freshness, state } from './state.js';
import { showStatus } from './status.js';
import { duration, plain } from './text.js';
import { showCommands, showRates } from './traffic.js';
import { showDialog, showTransactions } from './transactions.js';
import { showLocks, showWaiting } from './waits.js';

/** The figures before any sample. */
const blank = byId('figures').cloneNode(true);

export function render() {
  showLogin();
  showDialog();
  renderStatus();
  const sample = state.samples.at(-1);
  if (!sample) return removeFigures();
  byId('figures').hidden = false;
  const { host, address, proxy_id: id, version, uptime_ms: uptime } = sample;
  write('instance', `${plain(host)} · ${address} · ID ${id} · version ${version} · up ${duration(uptime)}`);
  showMigration(sample);
  showReshard(sample);
  showLocks(sample);
  showWaiting(sample);
  showShards(sample, state.samples);
  showTransactions(sample);
  showCommands(sample);
  showKeys(sample);
  showScripts(sample);
  showClients(sample);
}

/** Draws what depends on the age of the figures. */
export function renderStatus() {
  const judged = freshness();
  const isStale = judged !== 'current' && judged !== 'paused';
  document.body.toggleAttribute('data-stale', isStale);
  byId('pause').setAttribute('aria-pressed', String(state.isPaused));
  showStatus(judged);
  showRates(state.samples, isStale);
}

/** Hiding is not enough: the next user of this tab may not have the right to see them. */
function removeFigures() {
  write('instance', '');
  if (!byId('figures').hidden) byId('figures').replaceWith(blank.cloneNode(true));
}
