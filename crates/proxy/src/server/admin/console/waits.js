// Who waits, and for whom: the requests that take long, and the owners of the keys that they need.

import { byId, showRows, write } from './dom.js';
import { ago, commandName, count, duration, joined, keyName, plain } from './text.js';

/** @import { Cell } from './dom.js' */
/** @import { Caller, LockOwner, LongRequest, Sample, Shard } from './types.js' */

/** No weft tells the client of a shorter transaction. */
const TOLD_AGE_MS = 300;

/** @param {Sample} sample */
export function showWaiting({ waiting }) {
  byId('waiting-section').hidden = !waiting?.length;
  showRows('waiting', waiting ?? [], request => request.id, request => [
    clientCell(request),
    requestCell(request),
    duration(request['time-ms']),
  ]);
}

/** @param {Sample} sample */
export function showLocks({ locks, shards, proxy_id: own }) {
  byId('locks-section').hidden = !locks?.keys.length && !locks?.hidden;
  const hidden = locks?.hidden ? ` Not shown: ${count(locks.hidden, 'key')} that you may not read.` : '';
  write('locks-note', locks ? `Locks that may delay this weft's clients, as of ${ago(locks.looked_ms_ago)}.${hidden}` : '');
  const rows = (locks?.keys ?? []).flatMap(({ key, db, owners }) => owners.flatMap(owner => {
    const requests = owner.clients?.length ? owner.clients : [null];
    return requests.map(request => ({ key, db, owner, request }));
  }));
  showRows('locks', rows, ({ key, db, owner, request }) => [db, owner.tid, request?.id, key].join(), ({ key, db, owner, request }) => [
    { text: keyName(key), isName: true, small: joined(db > 0 && `database ${db}`, `${owner.mode} lock for ${duration(owner['age-ms'])}`) },
    ownerCell(owner, request, own),
    request ? requestCell(request) : whyUnknown(owner),
    stateCell(owner, request, shards),
  ]);
}

/**
 * A sentence about the oldest lock owner whose script may be blocking one of `servers`. Empty if there is none.
 * @param {Sample} sample
 * @param {string[]} servers
 */
export function describeSuspect({ locks, shards }, servers) {
  const there = shards.filter(shard => servers.includes(shard.address));
  const requests = (locks?.keys ?? []).flatMap(({ owners }) => owners).flatMap(({ clients }) => clients ?? []);
  const suspects = requests.filter(request => runsScript(request) && silentShard(request, there));
  const oldest = suspects.toSorted((one, other) => other['time-ms'] - one['time-ms']).at(0);
  return oldest ? `A script of the client ${clientCell(oldest).text} may be blocking it: see Locked keys.` : '';
}

/**
 * @param {Caller} caller
 * @returns {Cell}
 */
export function clientCell({ id, addr, name, user }) {
  return { text: plain(name || addr), isName: true, small: joined(name && plain(addr), `id ${id}`, user !== 'default' && `user ${plain(user)}`) };
}

/**
 * @param {LongRequest} request
 * @returns {Cell}
 */
export function requestCell({ commands, shards, running }) {
  const lines = commands.map(({ command, keys, 'hidden-keys': hidden, 'first-line': line }) => {
    const words = [commandName(command), ...keys.map(keyName)];
    if (hidden) words.push(`(${count(hidden, 'hidden key')})`);
    return line ? `${words.join(' ')}\n${plain(line)}` : words.join(' ');
  });
  const scripts = new Set(commands.flatMap(({ script }) => script ? [plain(script)] : []));
  const where = shards.length > 0 && `${shards.length > 1 ? 'shards' : 'shard'} ${shards.map(plain).join(', ')}`;
  return { text: lines.join('\n'), isName: true, code: [...scripts].join(' '), small: joined(where, !running && 'the client has its reply') };
}

/**
 * @param {LockOwner} owner
 * @param {LongRequest | null} request
 * @param {string} own The ID of this weft.
 * @returns {Cell}
 */
function ownerCell({ tid, proxy, host }, request, own) {
  const client = request ? clientCell(request) : { text: 'an unknown client', small: '' };
  const weft = proxy === own ? 'at this weft' : `at another weft, ${proxy}${host ? ` on ${plain(host)}` : ''}`;
  return { ...client, small: joined(client.small, weft, `transaction ${tid}`) };
}

/**
 * Why the lock is still there. Its client may be the cause of a wait, or only another victim.
 * @param {LockOwner} owner
 * @param {LongRequest | null} request
 * @param {Shard[]} shards
 * @returns {Cell}
 */
function stateCell(owner, request, shards) {
  const silent = request && silentShard(request, shards);
  if (silent && runsScript(request)) {
    const small = silent.busy ? 'That shard is busy with a script.' : 'If so, that shard says "busy" after 5 s by default. If not, the script waits for it.';
    return { text: `may be blocking shard ${plain(silent.name)}`, tone: 'bad', small };
  }
  if (silent) return { text: `waits for shard ${plain(silent.name)}`, small: 'Look at that shard first: it does not answer.' };
  if (owner['lease-left-ms'] <= 0) {
    return { text: 'lease expired', tone: 'warn', small: 'Its weft may have stopped. The next request for the key tries to release the lock.' };
  }
  return { text: request?.running ? 'still runs' : 'within its lease' };
}

/** @param {LongRequest} request */
const runsScript = ({ running, commands }) => running > 0 && commands.some(({ script }) => script);

/**
 * The first of `shards` that has a key of `request`, and does not answer.
 * @param {LongRequest} request
 * @param {Shard[]} shards
 */
const silentShard = (request, shards) => shards.find(({ name, up, health }) => request.shards.includes(name) && (!up || health === 'silent'));

/** @param {LockOwner} owner */
function whyUnknown(owner) {
  if (owner['age-ms'] < TOLD_AGE_MS) return 'It has ended soon. Perhaps too many clients want this key.';
  return 'Its weft does not tell. That may have stopped, or be of an older version.';
}
