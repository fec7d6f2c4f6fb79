// The tiles with the rates, and the table of commands.

import { byId, draw, make, showRows, write } from './dom.js';
import { crossShardShare, durations, earlier, increase, rate, recent, within } from './rates.js';
import { commandName, count, duration, number, perSecond, percent } from './text.js';

/** @import { Sample } from './types.js' */

/** A graph with fewer points does not fill its width. */
const POINTS_MIN = 30;
/** weft times one call in so many. */
const ONE_IN = 32;
const COMMANDS_MAX = 10;
/** A request that takes so long is worth a mention beside the latency. */
const OUTLIER_MS = 100;

/**
 * @param {readonly Sample[]} samples
 * @param {boolean} isStale Then no rate is shown, because none is known.
 */
export function showRates(samples, isStale) {
  const sample = samples.at(-1);
  if (!sample) return;
  /** @param {(from: Sample, to: Sample) => number} figure */
  const history = figure => samples.slice(1).map((later, index) => figure(samples[index], later));
  /**
   * @param {string} title
   * @param {number[]} values
   * @param {(value: number) => string} format
   */
  const showLatest = (title, values, format, unit = '') => {
    const latest = values.at(-1);
    return showTile(title, isStale || latest === undefined ? '–' : format(latest), unit, values);
  };
  const errors = history((from, to) => rate('weft_errors_total', from, to));
  showLatest('Commands', history((from, to) => rate('weft_commands_total', from, to)), perSecond, '/s');
  showLatest('Errors', errors, perSecond, '/s').classList.toggle('alarm', Boolean(errors.at(-1)));
  showLatest('Transactions', history((from, to) => rate('weft_txn_total', from, to)), perSecond, '/s');
  showLatest('Of these, across shards', history(crossShardShare), percent);
  showTile('Latency, p99', isStale ? '–' : within(.99, durations(earlier(sample), sample)), '', history(p99Bucket));
  showLatest('Clients', samples.map(one => one.metrics.weft_client_connections), number);
  showOutliers(sample);
  showErrors(recent(samples), sample);
}

/** @param {Sample} sample */
export function showCommands(sample) {
  const from = earlier(sample);
  const seconds = Math.max(1, (sample.uptime_ms - from.uptime_ms) / 1000);
  const commands = Object.keys({ ...sample.latencies, ...sample.cross_shard_calls }).map(name => {
    const latency = durations(from, sample, name);
    const crossings = (sample.cross_shard_calls[name] ?? 0) - (from.cross_shard_calls[name] ?? 0);
    return { name, latency, crossings, calls: estimateCalls(latency.count, crossings) };
  });
  commands.sort((one, other) => other.calls - one.calls);
  const used = commands.filter((command, rank) => command.crossings > 0 || command.calls > 0 && rank < COMMANDS_MAX);
  const period = `the last ${duration(Math.round(seconds) * 1000)}`;
  const source = `Estimated from one call in ${ONE_IN}; only the number of cross-shard calls is exact.`;
  write('commands-note', used.length ? `In ${period}. ${source}` : `None among the samples of ${period}.`);
  showRows('commands', used, command => command.name, ({ name, latency, crossings, calls }) => [
    { text: commandName(name), isName: true },
    `${perSecond(calls / seconds)} /s`,
    { text: percent(crossings / calls), small: crossings ? count(crossings, 'call') : '' },
    within(.5, latency),
    within(.99, latency),
  ]);
}

/**
 * The calls of a command. They exceed its exact `crossings` only if the `sampled` count does so by more than chance explains.
 * @param {number} sampled
 * @param {number} crossings
 */
function estimateCalls(sampled, crossings) {
  const chance = 3 * Math.sqrt(crossings * ONE_IN);
  return sampled > crossings + chance ? sampled : crossings;
}

/**
 * The rank of the bucket that has the 99th percentile, or 0 without calls.
 * @param {Sample} from
 * @param {Sample} to
 */
function p99Bucket(from, to) {
  const latency = durations(from, to);
  return latency.count ? 1 + latency.buckets.filter(([, done]) => done < latency.count * .99).length : 0;
}

/** @param {Sample} sample The latency may miss slow requests: it is sampled, and has only those that are answered. */
function showOutliers(sample) {
  const slowest = sample.slowest_ms ?? 0;
  const oldest = sample.waiting?.at(0)?.['time-ms'] ?? 0;
  const sentences = [];
  if (oldest >= OUTLIER_MS) sentences.push(`A request has waited for ${duration(oldest)} so far.`);
  if (slowest >= OUTLIER_MS) sentences.push(`SLOWLOG has a request of ${duration(slowest)} from the last half minute.`);
  byId('outliers').hidden = !sentences.length;
  const samples = count(durations(earlier(sample), sample).count / ONE_IN, 'sample');
  write('outliers', `${sentences.join(' ')} The p99 is from ${samples} of answered requests.`);
}

/**
 * @param {Sample} from
 * @param {Sample} to
 */
function showErrors(from, to) {
  const names = Object.keys(to.metrics).filter(name => name.startsWith('weft_errors_total'));
  const errors = names.map(name => ({ code: name.split('"')[1], times: increase(name, from, to) })).filter(({ times }) => times > 0);
  errors.sort((one, other) => other.times - one.times);
  const period = duration(Math.round((to.uptime_ms - from.uptime_ms) / 1000) * 1000);
  byId('errors').hidden = !errors.length;
  write('errors', `Errors in the last ${period}: ${errors.map(({ code, times }) => `${code} ${number(times)}`).join(', ')}`);
}

/**
 * @param {string} title
 * @param {string} value
 * @param {string} unit
 * @param {number[]} values For its graph, the oldest first.
 */
function showTile(title, value, unit, values) {
  const tile = byId('tiles').querySelector(`[data-title="${title}"]`) ?? addTile(title);
  const [figure, small, graph] = tile.children[1].children;
  write(figure, value);
  write(small, unit && value !== '–' ? ` ${unit}` : '');
  const most = Math.max(...values, 1);
  const step = 100 / (Math.max(values.length, POINTS_MIN) - 1);
  const left = 100 - (values.length - 1) * step;
  const points = values.map((height, index) => `${left + index * step},${29 - height / most * 27}`).join(' ');
  const [area, line] = graph.children;
  area.setAttribute('points', points && `${left},30 ${points} 100,30`);
  line.setAttribute('points', points);
  return tile;
}

/** @param {string} title */
function addTile(title) {
  const graph = draw('svg', { viewBox: '0 0 100 30', preserveAspectRatio: 'none', 'aria-hidden': 'true' });
  graph.append(draw('polygon'), draw('polyline'));
  const figure = make('dd');
  figure.append(make('span'), make('small'), graph);
  const tile = make('div');
  tile.dataset.title = title;
  tile.append(make('dt', '', title), figure);
  byId('tiles').append(tile);
  return tile;
}
