// The console asks for /console.json every two seconds, and computes rates from two answers.
//
// Keys, names and errors come from users. They become text nodes only, and control characters in them are made visible.
'use strict';

const PAUSE_MS = 2000;
const SAMPLES_MAX = 90;
// Over how many samples latencies and errors are summed up: half a minute.
const RECENT = 15;
const ILLNESSES = { unable: 'is unable to commit', refused: 'refuses connections', silent: 'is silent' };
const SLOTS = 16384;

// ---- What was heard ----

/** The user's name and password as HTTP has them, kept only as long as the page is open. */
let login = null;
/** The last answers, oldest first. */
let samples = [];
let isPaused = false;
let failedSince = null;
let timer = 0;
let isAsking = false;

const byId = id => document.getElementById(id);

async function ask(path, method = 'GET') {
  const headers = {};
  if (login) headers.Authorization = login;
  if (method === 'POST') headers['X-Weft-Console'] = '1';
  const answer = await fetch(path, { method, headers, cache: 'no-store', credentials: 'omit', signal: AbortSignal.timeout(40000) });
  const data = await answer.json();
  if (!answer.ok) throw Object.assign(new Error(data.error), { status: answer.status });
  return data;
}

async function look() {
  clearTimeout(timer);
  if (isAsking || isPaused || document.hidden) return;
  isAsking = true;
  try {
    const sample = await ask('console.json');
    // A new start counts from zero.
    if (samples.length && samples.at(-1).run_id !== sample.run_id) samples = [];
    samples.push(sample);
    if (samples.length > SAMPLES_MAX) samples.shift();
    failedSince = null;
    byId('login').hidden = true;
    byId('enter').hidden = !sample.needs_login;
    show(sample);
  } catch (error) {
    fail(error);
  }
  isAsking = false;
  if (!isPaused) timer = setTimeout(look, samples.length === 1 ? PAUSE_MS / 2 : PAUSE_MS);
}

function fail(error) {
  if (error.status === 401) {
    isPaused = true;
    login = null;
    status('waiting', 'Log in to see the status', []);
    return enter(error.message);
  }
  failedSince ??= new Date();
  const reason = error.status ? error.message : `no answer since ${failedSince.toLocaleTimeString()}`;
  status('bad', error.status ? 'weft refuses to answer' : 'weft does not answer', [[reason]]);
  document.body.toggleAttribute('data-stale', true);
}

// ---- Rates ----

const sum = (sample, prefix) => Object.entries(sample.metrics).reduce((sum, [name, value]) => name.startsWith(prefix) ? sum + value : sum, 0);

/** How much a metric has grown per second, from sample `from` to sample `to`. */
function rate(prefix, from, to) {
  const seconds = (to.uptime_ms - from.uptime_ms) / 1000;
  return seconds > 0 ? Math.max(0, sum(to, prefix) - sum(from, prefix)) / seconds : 0;
}

const history = prefix => samples.slice(1).map((sample, index) => rate(prefix, samples[index], sample));

const recent = () => samples[Math.max(0, samples.length - 1 - RECENT)];

/** The calls of one command, or of all, since `from`: how many, and the buckets of their durations. */
function durations(from, to, command) {
  const total = { count: 0, buckets: [] };
  for (const [name, latency] of Object.entries(to.latencies)) {
    if (command && name !== command) continue;
    const before = from === to ? null : from.latencies[name];
    total.count += latency.count - (before?.count ?? 0);
    latency.buckets.forEach(([bound, count], index) => {
      total.buckets[index] ??= [bound, 0];
      total.buckets[index][1] += count - (before?.buckets[index][1] ?? 0);
    });
  }
  return total;
}

/** The bound within which this part of the calls was done. */
function within(part, { count, buckets }) {
  if (!count) return '–';
  const bucket = buckets.find(([, done]) => done >= count * part);
  return bucket ? `≤ ${duration(bucket[0] * 1000)}` : `> ${duration(buckets.at(-1)[0] * 1000)}`;
}

// ---- Figures as text ----

const number = value => Math.round(value).toLocaleString('en');

const perSecond = value => value > 0 && value < 10 ? value.toFixed(1) : number(value);

function duration(ms) {
  if (ms < 1000) return `${+ms.toPrecision(ms < 1 ? 2 : 3)} ms`;
  const seconds = ms / 1000;
  if (seconds < 120) return `${seconds < 10 ? +seconds.toPrecision(2) : Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86400)} days`;
}

function bytes(value) {
  const unit = ['B', 'KiB', 'MiB', 'GiB', 'TiB'];
  let power = 0;
  while (value >= 1024 && power < unit.length - 1) [value, power] = [value / 1024, power + 1];
  return `${+value.toPrecision(3)} ${unit[power]}`;
}

const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

/** What users wrote, with its control characters visible. */
const plain = text => String(text).replace(/[\p{C}\u2028\u2029]/gu, char => `\\u{${char.codePointAt(0).toString(16)}}`);

// ---- Elements ----

/** Writes only what has changed, so that a screen reader and the focus stay where they are. */
function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function make(name, className = '', text = '') {
  const element = document.createElement(name);
  if (className) element.className = className;
  element.textContent = text;
  return element;
}

function draw(name, attributes) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', name);
  Object.entries(attributes).forEach(([name, value]) => element.setAttribute(name, value));
  return element;
}

/** A bar with marks at `parts`, each from and to a share of its length. `tone` may be `bad` or `warn`. */
function bar(parts, tone) {
  const svg = draw('svg', { class: `bar ${tone}`, viewBox: '0 0 1000 6', preserveAspectRatio: 'none', 'aria-hidden': 'true' });
  svg.append(...parts.map(([from, to]) => draw('rect', { x: from * 1000, y: 0, width: Math.max(4, (to - from) * 1000), height: 6 })));
  return svg;
}

/**
 * Shows `items` as the rows of a table. The row of an item stays the same element.
 * `cells` gives for each column its text, or { text, small, name, parts, tone, press }.
 */
function rows(table, items, key, cells) {
  const body = table.tBodies[0];
  const heads = table.tHead.rows[0].cells;
  const known = new Map([...body.rows].map(row => [row.dataset.key, row]));
  items.forEach((item, index) => {
    const id = String(key(item));
    let row = known.get(id);
    known.delete(id);
    if (!row) {
      row = make('tr');
      row.dataset.key = id;
      for (const head of heads) {
        const cell = make(head.cellIndex ? 'td' : 'th', head.className);
        if (!head.cellIndex) cell.scope = 'row';
        row.append(cell);
      }
    }
    if (body.rows[index] !== row) body.insertBefore(row, body.rows[index] ?? null);
    cells(item).forEach((content, column) => fill(row.cells[column], typeof content === 'object' ? content : { text: content }));
  });
  known.forEach(row => row.remove());
}

/** What each cell shows. */
const shownIn = new WeakMap();

function fill(cell, { text = '', small = '', name = false, parts = null, tone = '', press = null }) {
  const shown = JSON.stringify([text, small, parts, tone]);
  if (shownIn.get(cell) === shown) return;
  shownIn.set(cell, shown);
  const main = press ? make('button', '', text) : make('span', [name ? 'name' : '', tone].join(' ').trim(), text);
  if (press) main.type = 'button';
  if (press) main.addEventListener('click', press);
  cell.replaceChildren(main, ...(parts ? [bar(parts, tone)] : []), ...(small ? [make('small', '', small)] : []));
}

// ---- The page ----

function show(sample) {
  document.body.removeAttribute('data-stale');
  byId('figures').hidden = false;
  write(byId('instance'), `${plain(sample.host)} · ${sample.address} · ID ${sample.proxy_id} · version ${sample.version} · up ${duration(sample.uptime_ms)}`);
  const transactions = listed(sample);
  showProblems(sample);
  showRates(sample);
  showMigration(sample);
  showReshard(sample);
  showShards(sample);
  showTransactions(sample, transactions);
  showCommands(sample);
  showKeys(sample);
  showScripts(sample);
  showClients(sample);
}

function status(level, headline, problems, setup = []) {
  byId('status').dataset.level = level;
  write(byId('sign'), { good: '✓', warn: '!', bad: '✕' }[level] ?? '');
  write(byId('headline'), headline);
  listProblems(byId('problems'), problems);
  byId('setup').hidden = !setup.length;
  write(byId('setup-title'), `${count(setup.length, 'warning')} about the setup`);
  listProblems(byId('setup-problems'), setup);
  document.title = { good: 'weft', waiting: 'weft' }[level] ?? `${{ warn: '!', bad: '✕' }[level]} ${headline} – weft`;
  write(byId('asof'), '');
}

/** Each of `problems` is a line, and its explanation. */
function listProblems(list, problems) {
  if (list.textContent === problems.flat().join('')) return;
  list.replaceChildren(...problems.map(([line, explanation]) => {
    const item = make('li', '', line);
    if (explanation) item.append(make('small', '', explanation));
    return item;
  }));
}

function describe({ servers, problem, meaning, remedy }) {
  const where = servers.length ? `${servers.join(', ')}: ` : '';
  return [`${where}${problem}`, `Meaning: ${meaning}. Remedy: ${remedy}.`].map(text => plain(text).replaceAll('`', ''));
}

/** weft sends its problems with the most urgent first. The page adds none of its own, so that it agrees with the alerts. */
function showProblems({ problems, shards }) {
  const mayBeDeliberate = ({ kind, severity }) => kind === 'setup' && severity === 'warning';
  const urgent = problems.filter(problem => !mayBeDeliberate(problem));
  const setup = problems.filter(mayBeDeliberate).map(describe);
  if (urgent.length) status(urgent[0].severity === 'fatal' ? 'bad' : 'warn', urgent[0].summary, urgent.map(describe), setup);
  else status('good', `All is well: ${count(shards.length, 'shard answers', 'shards answer')}`, [], setup);
}

/** Codes of error replies with how many there were lately, the most frequent first. */
function errors(sample) {
  const counts = Object.keys(sample.metrics).filter(name => name.startsWith('weft_errors_total')).map(name => {
    return [name.split('"')[1], sample.metrics[name] - recent().metrics[name]];
  });
  return counts.filter(([, count]) => count > 0).sort(([, one], [, other]) => other - one);
}

const tiles = new Map();

function showRates(sample) {
  const before = samples.at(-2);
  const now = prefix => before ? perSecond(rate(prefix, before, sample)) : '–';
  tile('Commands', now('weft_commands_total'), '/s', history('weft_commands_total'));
  tile('Errors', now('weft_errors_total'), '/s', history('weft_errors_total'), before && rate('weft_errors_total', before, sample) > 0);
  tile('Transactions', now('weft_txn_total'), '/s', history('weft_txn_total'));
  tile('Latency, p99', within(.99, durations(recent(), sample)), '', samples.slice(1).map((later, index) => {
    const { count, buckets } = durations(samples[index], later);
    return count ? 1 + buckets.filter(([, done]) => done < count * .99).length : 0;
  }));
  const { weft_client_connections: clients } = sample.metrics;
  tile('Clients', number(clients), '', samples.slice(1).map(sample => sample.metrics.weft_client_connections));
  const lately = errors(sample);
  const seconds = Math.round((sample.uptime_ms - recent().uptime_ms) / 1000);
  byId('errors').hidden = !lately.length;
  write(byId('errors'), `Errors in the last ${duration(seconds * 1000)}: ${lately.map(([code, count]) => `${code} ${number(count)}`).join(', ')}`);
}

function tile(title, value, unit, values, isAlarm = false) {
  if (!tiles.has(title)) {
    const group = make('div');
    const [figure, small] = [make('span'), make('small')];
    const chart = draw('svg', { viewBox: '0 0 100 30', preserveAspectRatio: 'none', 'aria-hidden': 'true' });
    chart.append(draw('polygon', {}), draw('polyline', {}));
    const shown = make('dd');
    shown.append(figure, small, chart);
    group.append(make('dt', '', title), shown);
    byId('tiles').append(group);
    tiles.set(title, { group, figure, small, chart });
  }
  const { group, figure, small, chart } = tiles.get(title);
  write(figure, value);
  write(small, unit && value !== '–' ? ` ${unit}` : '');
  group.classList.toggle('alarm', Boolean(isAlarm));
  const most = Math.max(...values, 1);
  const step = 100 / (Math.max(values.length, SAMPLES_MAX / 3) - 1);
  const points = values.map((value, index) => `${100 - (values.length - 1 - index) * step},${29 - value / most * 27}`);
  chart.children[0].setAttribute('points', points.length ? [`${points[0].split(',')[0]},30`, ...points, '100,30'].join(' ') : '');
  chart.children[1].setAttribute('points', points.join(' '));
}

const slotCount = shard => shard.slots.reduce((sum, [first, last]) => sum + last - first + 1, 0);

const slotsOf = shard => `${count(slotCount(shard), 'slot')}, ${Math.round(slotCount(shard) / SLOTS * 100)} % of all`;

const isFull = shard => shard.maxmemory > 0 && shard.used_memory > shard.maxmemory * .9;

function showMigration({ migration }) {
  byId('migration').hidden = !migration;
  write(byId('migration-note'), migration ? migration.lines.map(line => `${plain(line)}.`).join(' ') : '');
}

function showReshard({ reshard }) {
  byId('reshard').hidden = !reshard;
  const done = Number.isInteger(reshard?.percent) ? `${reshard.percent}% done. ` : '';
  write(byId('reshard-note'), reshard ? `${done}Keys moved: ${reshard.keys}.` : '');
}

function showShards(sample) {
  const ordering = sample.problems.find(problem => problem.name === 'pipeline_order');
  byId('shards-note').hidden = !ordering;
  write(byId('shards-note'), ordering ? describe(ordering).join('. ') : '');
  const earlier = recent() === sample ? [] : recent().shards;
  const requests = shard => Math.max(0, shard.requests - (earlier.find(other => other.name === shard.name)?.requests ?? 0));
  const total = sample.shards.reduce((sum, shard) => sum + requests(shard), 0);
  rows(byId('shards'), sample.shards, shard => shard.name, shard => {
    const replicas = shard.replicas.length ? `, replicas ${shard.replicas.join(', ')}` : '';
    const state = !shard.up ? { text: 'down', tone: 'bad' } : shard.latency_us === null ? { text: 'late', tone: 'warn' } : { text: duration(shard.latency_us / 1000) };
    if (shard.up && shard.unprotected) Object.assign(state, { small: 'unprotected: no replica is in sync', tone: 'warn' });
    if (ILLNESSES[shard.health]) Object.assign(state, { small: ILLNESSES[shard.health], tone: 'bad' });
    const limit = shard.maxmemory ? `of ${bytes(shard.maxmemory)}` : 'no limit';
    return [
      { text: plain(shard.name), name: true, small: `primary ${shard.address}${replicas}` },
      { text: slotsOf(shard), tone: shard.up ? '' : 'bad', parts: shard.slots.map(([first, last]) => [first / SLOTS, (last + 1) / SLOTS]) },
      shard.used_memory === null ? '–' : {
        text: bytes(shard.used_memory), small: limit, tone: isFull(shard) ? 'warn' : '', parts: shard.maxmemory ? [[0, Math.min(1, shard.used_memory / shard.maxmemory)]] : null,
      },
      total ? { text: percent(requests(shard) / total), parts: [[0, requests(shard) / total]] } : '–',
      shard.instantaneous_ops_per_sec === null ? '–' : `${number(shard.instantaneous_ops_per_sec)} /s`,
      state,
    ];
  });
}

// ---- Transactions ----

/** Those that are still prepared at a shard. */
const listed = sample => sample.transactions?.list.transactions ?? [];

/** Whether the weft that runs the transaction has let its lease pass. */
const isInDoubt = transaction => transaction['lease-left-ms'] <= 0;

/** The list is limited, and lacks what only a silent shard has. The gauge may be a look behind. */
const countInDoubt = (sample, transactions) => Math.max(transactions.filter(isInDoubt).length, sample.metrics.weft_txn_in_doubt);

const OUTLOOK = { committed: 'to be committed', aborted: 'to be aborted', open: 'outcome open' };

function showTransactions(sample, transactions) {
  const [inDoubt, underWay] = [transactions.filter(isInDoubt), transactions.filter(transaction => !isInDoubt(transaction))];
  const table = byId('transactions');
  table.hidden = !transactions.length;
  const looked = sample.transactions;
  const all = looked && !looked.list.complete ? ' The list is incomplete: a shard did not answer, or there are more than 100.' : '';
  const figures = `${count(countInDoubt(sample, transactions), 'transaction')} in doubt, ${number(underWay.length)} under way for more than a second.`;
  const oldest = sample.metrics.weft_txn_in_doubt_oldest_seconds;
  const age = oldest ? ` The oldest in doubt began ${duration(oldest * 1000)} ago.` : '';
  write(byId('transactions-note'), looked ? `${figures}${age}${all}` : 'Asking the shards …');
  rows(table, [...inDoubt, ...underWay], transaction => transaction.tid, transaction => {
    const lease = transaction['lease-left-ms'];
    const state = isInDoubt(transaction) ? 'in doubt' : `under way, lease for ${duration(lease)}`;
    const participants = Object.entries(transaction.participants).map(([place, state]) => `${place}: ${state}`);
    const whose = transaction.proxy === sample.proxy_id ? 'this weft' : `weft ${transaction.proxy}`;
    return [
      { text: state, tone: isInDoubt(transaction) ? 'warn' : '', small: `${OUTLOOK[transaction.decision]} · begun by ${whose} · ${transaction.tid}` },
      participants.join(', '),
      duration(transaction['age-ms']),
      { text: 'Details', press: () => open(transaction.tid) },
    ];
  });
  table.querySelectorAll('tbody button').forEach(button => {
    button.setAttribute('aria-label', `Details of transaction ${button.closest('tr').dataset.key}`);
  });
}

let opened = null;

async function open(tid) {
  opened = tid;
  write(byId('tid'), `Transaction ${tid}`);
  write(byId('by-hand'), `WEFT TXN RESOLVE ${tid}`);
  write(byId('outlook'), 'Asking the shards …');
  write(byId('coordinator'), '');
  write(byId('outcome'), '');
  byId('participants').replaceChildren();
  byId('resolve').disabled = true;
  if (!byId('transaction').open) byId('transaction').showModal();
  try {
    const shown = await ask(`transactions/${encodeURIComponent(tid)}`);
    if (opened === tid) detail(shown);
  } catch (error) {
    write(byId('outlook'), error.message);
  }
}

function detail(shown) {
  if (!shown) return write(byId('outlook'), 'No shard knows it any more: it is finished.');
  const where = shown.host ? ` at ${plain(shown.host)}` : '. Its host is unknown: it may have stopped';
  write(byId('coordinator'), `Begun by weft ${shown.proxy}${where}.`);
  const { may_resolve: may, needs_login: logIn } = samples.at(-1);
  const way = { committed: 'Resolving commits it: all its shards are prepared, or one has committed.', aborted: 'Resolving aborts it.' };
  const refusal = logIn ? ' To resolve it here, log in as a user with a password.' : ' You may not resolve it here.';
  write(byId('outlook'), `${way[shown.decision] ?? 'Resolving commits it if all its shards turn out to be prepared, and else aborts it.'}${may ? '' : refusal}`);
  byId('resolve').disabled = !may;
  byId('participants').replaceChildren(...shown.participants.map(participant => {
    const item = make('li', '', `${participant.state} at ${participant.participant}`);
    const keys = participant.keys.map(([key, mode]) => `${plain(key)} (${mode})`);
    if (participant['hidden-keys']) keys.push(`${count(participant['hidden-keys'], 'key')} that you may not read`);
    item.append(make('small', '', participant.address || 'no server has it'));
    if (participant.commands.length) item.append(make('small', '', `Commands: ${participant.commands.map(plain).join(', ')}`));
    if (keys.length) item.append(make('small', 'name', `Locked keys: ${keys.join(', ')}`));
    return item;
  }));
}

const OUTCOMES = {
  committed: 'It is committed.',
  aborted: 'It is aborted.',
  unknown: 'No shard knows it any more: it was finished meanwhile.',
  unresolved: 'It is not resolved: a shard that is needed does not answer.',
};

async function resolve() {
  byId('resolve').disabled = true;
  write(byId('outcome'), 'Resolving …');
  try {
    const outcome = await ask(`transactions/${encodeURIComponent(opened)}`, 'POST');
    write(byId('outcome'), OUTCOMES[outcome] ?? String(outcome));
    byId('resolve').disabled = outcome !== 'unresolved';
    if (outcome !== 'unresolved') byId('close').focus();
  } catch (error) {
    write(byId('outcome'), error.message);
    byId('resolve').disabled = false;
  }
  look();
}

// ---- Commands, keys, clients ----

function showCommands(sample) {
  const from = recent();
  const seconds = (sample.uptime_ms - (from === sample ? 0 : from.uptime_ms)) / 1000;
  const crossings = name => (sample.cross_shard_calls[name] ?? 0) - (from === sample ? 0 : from.cross_shard_calls[name] ?? 0);
  const commands = Object.keys({ ...sample.latencies, ...sample.cross_shard_calls }).map(name => {
    const timed = durations(from, sample, name);
    // Only the crossings are counted exactly.
    return { name, ...timed, crossings: crossings(name), calls: Math.max(timed.count, crossings(name)) };
  });
  commands.sort((one, other) => other.calls - one.calls);
  const used = commands.filter((command, rank) => command.crossings > 0 || command.calls > 0 && rank < 10);
  write(byId('commands-note'), used.length ? `In the last ${duration(Math.round(seconds) * 1000)}. Rate and latency are sampled from one call in 32.` : 'None in the last half minute.');
  byId('commands').hidden = !used.length;
  rows(byId('commands'), used, command => command.name, command => [
    { text: command.name.toUpperCase().replace('|', ' '), name: true },
    `${perSecond(command.calls / seconds)} /s`,
    command.crossings ? { text: `${perSecond(command.crossings / seconds)} /s`, small: count(command.crossings, 'call') } : '–',
    within(.5, command),
    within(.99, command),
  ]);
}

const percent = share => `${+(share * 100).toPrecision(2)} %`;

function showKeys({ hot_keys: hot }) {
  const whose = hot.restricted ? ' Only keys that you may read are shown.' : '';
  const source = hot.keys.length ? 'In the last minute, sampled from one request in 32.' : `No key stands out among the ${count(hot.noted, 'sample')} of the last minute.`;
  write(byId('keys-note'), source + whose);
  const share = entry => ({ text: percent(entry.share), parts: [[0, +entry.share]] });
  const wait = entry => duration(entry['wait-us'] / 1000);
  for (const [list, figure] of [['keys', share], ['groups', share], ['lock-waits', wait]]) {
    byId(list).hidden = !hot[list].length;
    rows(byId(list), hot[list], entry => hot[list].indexOf(entry), entry => [
      { text: plain(entry.key ?? entry.group), name: true, small: `${entry.pattern ? 'changes with the time, last on ' : ''}shard ${plain(entry.shard)}` },
      figure(entry),
    ]);
  }
}

function showScripts(sample) {
  const scripts = (sample.scripts ?? []).filter(script => script.calls).slice(0, 10);
  const advice = ({ 'hash-tag': tag, affinity }) => [tag && `hash tag ${tag}`, affinity && `affinity rule ${affinity}`].filter(Boolean).join(', or ');
  byId('scripts-section').hidden = !scripts.length;
  rows(byId('scripts'), scripts, script => script.script, script => [
    { text: script.script.replace(/^([0-9a-f]{10})[0-9a-f]{30}$/, '$1…'), name: true, small: count(script.calls, 'call') },
    { text: `${number(script['spanning-calls'] / script.calls * 100)} %`, parts: [[0, script['spanning-calls'] / script.calls]] },
    (script.runs / script.calls).toFixed(1),
    duration(script['time-us'] / script.calls / 1000),
    { text: plain(advice(script)) || '–', name: true, small: script.keys.map(plain).join(' · ') },
  ]);
}

function showClients(sample) {
  const { weft_client_connections: connected, weft_client_connections_max: most } = sample.metrics;
  const shown = sample.clients.length < connected ? ` Shown are ${sample.clients.length}: those with much memory, then the latest active.` : '';
  write(byId('clients-note'), `${number(connected)} of at most ${number(most)}.${shown}`);
  rows(byId('clients'), sample.clients, client => client.id, client => [
    { text: plain(client.name || client.addr), name: true, small: [client.name && client.addr, client.user !== 'default' && `user ${plain(client.user)}`, plain(client['lib-name'])].filter(Boolean).join(' · ') },
    { text: client.cmd === 'NULL' ? '–' : client.cmd.toUpperCase().replace('|', ' '), small: doing(client) },
    client.idle === '0' ? 'active' : duration(client.idle * 1000),
    duration(client.age * 1000),
    +client['tot-mem'] ? bytes(+client['tot-mem']) : '–',
  ]);
}

function doing({ flags, multi, db }) {
  const states = { b: 'waits', x: `in MULTI, ${multi} queued`, P: 'subscribed', O: 'monitors', t: 'caches keys' };
  return [...flags].map(flag => states[flag]).concat(db === '0' ? [] : [`database ${db}`]).filter(Boolean).join(', ');
}

// ---- What the reader does ----

function enter(reason) {
  byId('login').hidden = false;
  write(byId('login-reason'), reason);
  byId('password').focus();
}

byId('login').addEventListener('submit', event => {
  event.preventDefault();
  const text = new TextEncoder().encode(`${byId('user').value || 'default'}:${byId('password').value}`);
  login = `Basic ${btoa(String.fromCharCode(...text))}`;
  byId('password').value = '';
  pause(false);
});

byId('enter').addEventListener('click', () => enter('Users with a password may also resolve transactions.'));

function pause(pauses) {
  isPaused = pauses;
  byId('pause').setAttribute('aria-pressed', String(pauses));
  write(byId('asof'), pauses ? `As of ${new Date().toLocaleTimeString()}` : '');
  if (!pauses) look();
}

byId('pause').addEventListener('click', () => pause(!isPaused));
byId('resolve').addEventListener('click', resolve);
byId('close').addEventListener('click', () => byId('transaction').close());
document.addEventListener('visibilitychange', look);
look();
