// The table of clients, from the fields of CLIENT LIST.

import { showRows, write } from './dom.js';
import { ago, bytes, commandName, duration, joined, number, plain } from './text.js';

/** @import { Sample } from './types.js' */

/** @param {Sample} sample */
export function showClients({ clients, metrics, waiting }) {
  const { weft_client_connections: connected, weft_client_connections_max: most } = metrics;
  const shown = clients.length < connected ? ` Shown are ${clients.length}: those with much memory, then the latest active.` : '';
  write('clients-note', `${number(connected)} of at most ${number(most)}.${shown}`);
  const unanswered = new Set(waiting?.map(request => String(request.id)));
  showRows('clients', clients, client => client.id, client => {
    const { name, addr, user, cmd, idle, age } = client;
    const memory = Number(client['tot-mem']);
    return [
      { text: plain(name || addr), isName: true, small: joined(name && addr, user !== 'default' && `user ${plain(user)}`, plain(client['lib-name'])) },
      { text: cmd === 'NULL' ? '–' : commandName(cmd), small: joined(unanswered.has(client.id) && 'waits for its reply', ...activities(client)) },
      ago(Number(idle) * 1000),
      duration(Number(age) * 1000),
      memory ? bytes(memory) : '–',
    ];
  });
}

/** @param {Record<string, string>} client */
function activities({ flags, multi, db }) {
  /** @type {Record<string, string | undefined>} */
  const meanings = { b: 'blocks', x: `in MULTI, ${multi} queued`, P: 'subscribed', O: 'monitors', t: 'caches keys' };
  return [...[...flags].map(flag => meanings[flag]), db !== '0' && `database ${db}`];
}
