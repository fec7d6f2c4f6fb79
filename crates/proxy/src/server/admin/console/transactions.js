// The transactions that have held locks for a while, and the dialog for one of them.

import { showTransaction } from './api.js';
import { byId, showList, showRows, write } from './dom.js';
import { state } from './state.js';
import { ago, count, duration, joined, keyName, number, plain } from './text.js';
import { clientCell, requestCell } from './waits.js';

/** @import { Opened } from './state.js' */
/** @import { Sample, Shown } from './types.js' */

/** @type {Record<string, string | undefined>} */
const OUTLOOKS = { committed: 'to be committed', aborted: 'to be aborted', open: 'outcome open' };

/** @type {Record<string, string | undefined>} */
const RESOLUTIONS = {
  committed: 'Resolving commits it: all its shards are prepared, or one has committed.',
  aborted: 'Resolving aborts it.',
  open: 'Resolving commits it if all its shards turn out to be prepared, and else aborts it.',
};

/** @type {Record<string, string | undefined>} */
const OUTCOMES = {
  committed: 'It is committed.',
  aborted: 'It is aborted.',
  unknown: 'No shard knows it any more: it was finished meanwhile.',
  unresolved: 'It is not resolved: a shard that is needed does not answer.',
};

/** @param {Sample} sample */
export function showTransactions(sample) {
  const looked = sample.transactions;
  const listed = looked?.list.transactions ?? [];
  // The list and the gauge are of different moments, and the list lacks what only a silent shard has. Those in doubt are the oldest.
  const inDoubt = Math.max(listed.filter(transaction => transaction['lease-left-ms'] <= 0).length, sample.metrics.weft_txn_in_doubt);
  const oldest = sample.metrics.weft_txn_in_doubt_oldest_seconds;
  const sentences = [`${count(inDoubt, 'transaction')} in doubt, ${number(Math.max(0, listed.length - inDoubt))} under way for more than a second.`];
  if (sample.locks?.keys.length) sentences.push('Those that have locks but are not prepared yet, such as running scripts, are not counted.');
  if (oldest) sentences.push(`The oldest in doubt began ${duration(oldest * 1000)} ago.`);
  if (looked && listed.length) sentences.push(`The list is from ${ago(looked.looked_ms_ago)}.`);
  if (!looked?.list.complete) sentences.push('The list is incomplete: a shard did not answer, or there are more than 100.');
  write('transactions-note', looked ? sentences.join(' ') : 'Asking the shards …');
  const sorted = listed.toSorted((one, other) => one['lease-left-ms'] - other['lease-left-ms']);
  showRows('transactions', sorted, transaction => transaction.tid, transaction => {
    const { tid, proxy, decision, participants } = transaction;
    const isInDoubt = sorted.indexOf(transaction) < inDoubt;
    const whose = proxy === sample.proxy_id ? 'this weft' : `weft ${proxy}`;
    return [
      { text: isInDoubt ? 'in doubt' : 'under way', tone: isInDoubt ? 'warn' : '', small: joined(OUTLOOKS[decision], `begun by ${whose}`, tid) },
      Object.entries(participants).map(([place, standing]) => `${plain(place)}: ${standing}`).join(', '),
      duration(transaction['age-ms'] + (looked?.looked_ms_ago ?? 0)),
      { text: 'Details', button: { label: `Details of transaction ${tid}`, press: () => showTransaction(tid) } },
    ];
  });
}

export function showDialog() {
  const { opened } = state;
  const shown = opened?.shown;
  const dialog = /** @type {HTMLDialogElement} */ (byId('transaction'));
  if (opened && !dialog.open) dialog.showModal();
  if (!opened && dialog.open) dialog.close();
  write('tid', opened ? `Transaction ${opened.tid}` : '');
  write('by-hand', opened ? `WEFT TXN RESOLVE ${opened.tid}` : '');
  const where = shown?.host ? ` at ${plain(shown.host)}` : '. Its host is unknown: it may have stopped';
  write('coordinator', shown ? `Begun by weft ${shown.proxy}${where}.` : '');
  write('outlook', opened ? outlook(opened) : '');
  write('outcome', opened?.isResolving ? 'Resolving …' : opened?.error ?? OUTCOMES[opened?.outcome ?? ''] ?? '');
  showList('owners', (shown?.clients ?? []).map(request => {
    const client = clientCell(request);
    const sent = requestCell(request);
    return [`For the client ${joined(client.text, client.small)}`, ...sent.text.split('\n'), sent.code ?? ''];
  }));
  showList('participants', shown?.participants.map(describeParticipant) ?? []);
  const isOpen = Boolean(shown?.participants.length) && (opened?.outcome ?? 'unresolved') === 'unresolved';
  const wasFocused = document.activeElement === byId('resolve');
  const isDisabled = byId('resolve').toggleAttribute('disabled', !isOpen || Boolean(opened?.isResolving) || !state.samples.at(-1)?.may_resolve);
  if (wasFocused && isDisabled) byId('close').focus();
}

/** @param {Opened} opened */
function outlook({ shown, error }) {
  if (shown === undefined) return error ? '' : 'Asking the shards …';
  if (!shown?.participants.length) return 'No shard knows it any more: it is finished.';
  const sample = state.samples.at(-1);
  const refusal = sample?.needs_login ? ' To resolve it here, log in as a user with a password.' : ' You may not resolve it here.';
  return `${RESOLUTIONS[shown.decision] ?? RESOLUTIONS.open}${sample?.may_resolve ? '' : refusal}`;
}

/** @param {Shown['participants'][number]} participant */
function describeParticipant({ participant, state: standing, address, commands, keys, 'hidden-keys': hidden }) {
  const locks = keys.map(([key, mode]) => `${keyName(key)} (${mode})`);
  if (hidden) locks.push(`${count(hidden, 'key')} that you may not read`);
  return [
    `${standing} at ${plain(participant)}`,
    address || 'no server has it',
    commands.length ? `Commands: ${commands.map(plain).join(', ')}` : '',
    locks.length ? `Locked keys: ${locks.join(', ')}` : '',
  ];
}
