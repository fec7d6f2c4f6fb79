// The one owner of the page's state. Other modules report events here, and draw what they read here.
//
// The page must never show old figures as current ones. So `freshness` judges them by the clock, also while a request hangs, and a refusal
// or a logout removes them.

/** @import { Sample, Shown } from './types.js' */

/** @typedef {{ user: string, authorization: string }} Login */
/** @typedef {{ kind: 'login' | 'refused' | 'starting' | 'silent', message: string }} Failure */
/** @typedef {{ tid: string, shown?: Shown | null, error?: string, outcome?: string, isResolving?: boolean }} Opened */

const SAMPLES_MAX = 90;
/** weft answers sooner, also while a shard is silent. */
const ANSWER_MS_MAX = 4000;
/** The pause between two requests, and a slow answer. */
const SAMPLE_AGE_MS_MAX = 7000;
/** A rate over a longer time would pass for a current one. */
const GAP_MS_MAX = 15000;
const LOGIN_KEY = 'weft-login';

const current = {
  /** @type {Sample[]} The last answers, the oldest first. */
  samples: [],
  /** When the last of them came. */
  heardAt: 0,
  /** @type {number | null} When the request left that is in flight. */
  askedAt: null,
  /** @type {Failure | null} Why the last request has failed. */
  failure: null,
  isPaused: false,
  /** @type {Login | null} */
  login: storedLogin(),
  /** @type {string | null} What the login form says, while it is open. */
  form: null,
  /** @type {Opened | null} The transaction in the dialog. */
  opened: null,
};

/** @type {Readonly<typeof current>} */
export const state = current;

/** Has an event `change` after each change of the state. */
export const changes = new EventTarget();

/** @param {Partial<typeof current>} fields */
function change(fields) {
  Object.assign(current, fields);
  changes.dispatchEvent(new Event('change'));
}

/**
 * Whether the last sample is current, and otherwise why not.
 * @returns {'current' | 'paused' | 'failed' | 'overdue' | 'asking'}
 */
export function freshness() {
  const now = Date.now();
  if (current.isPaused) return 'paused';
  if (current.failure) return 'failed';
  if (current.askedAt !== null && now - current.askedAt > ANSWER_MS_MAX) return 'overdue';
  return current.samples.length && now - current.heardAt <= SAMPLE_AGE_MS_MAX ? 'current' : 'asking';
}

export function noteRequest() {
  change({ askedAt: Date.now() });
}

/** @param {Sample} sample */
export function noteAnswer(sample) {
  const last = current.samples.at(-1);
  const continues = last?.run_id === sample.run_id && sample.uptime_ms - last.uptime_ms <= GAP_MS_MAX;
  const samples = continues ? [...current.samples, sample].slice(-SAMPLES_MAX) : [sample];
  const { login, failure } = current;
  let { form } = current;
  if (login && !sample.logged_in) {
    setLogin(null);
    form = `You are not logged in: the user ${login.user} has no password, so weft would take any. Log in as a user that has one.`;
  } else if (login || failure?.kind === 'login' && !sample.needs_login) {
    form = null;
  }
  change({ samples, form, heardAt: Date.now(), askedAt: null, failure: null });
}

/** @param {Failure} failure */
export function noteFailure(failure) {
  if (failure.kind === 'silent') return change({ failure, askedAt: null });
  // The polls without a login must not replace the news that a password was wrong.
  const isNews = current.login !== null || current.form === null;
  const form = failure.kind === 'login' && isNews ? failure.message : current.form;
  if (failure.kind === 'login') setLogin(null);
  change({ failure, form, askedAt: null, samples: [], opened: null });
}

/** @param {boolean} isPaused */
export function setPaused(isPaused) {
  change({ isPaused, askedAt: null });
}

/** @param {string | null} form What the login form is to say. `null` closes it. */
export function setForm(form) {
  change({ form });
}

/** @param {Login | null} login `null` logs out. What the former user has seen is removed. */
export function changeUser(login) {
  setLogin(login);
  change({ samples: [], opened: null, failure: null, isPaused: false, form: login && 'Logging in …' });
}

/** @param {string | null} tid The transaction for the dialog. `null` closes that. */
export function openTransaction(tid) {
  change({ opened: tid === null ? null : { tid } });
}

/** @param {Opened} news It is dropped if the dialog no longer has that transaction. */
export function noteTransaction(news) {
  if (current.opened?.tid === news.tid) change({ opened: { ...current.opened, ...news } });
}

/** @param {Login | null} login */
function setLogin(login) {
  current.login = login;
  try {
    if (login) sessionStorage.setItem(LOGIN_KEY, JSON.stringify(login));
    else sessionStorage.removeItem(LOGIN_KEY);
  } catch {
    // The browser allows no storage, so the login lasts as long as the page.
  }
}

/** @returns {Login | null} The login of this tab, from before a reload. */
function storedLogin() {
  try {
    return JSON.parse(sessionStorage.getItem(LOGIN_KEY) ?? 'null');
  } catch {
    return null;
  }
}
