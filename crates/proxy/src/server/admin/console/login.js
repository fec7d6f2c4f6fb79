// The login form, and the buttons that lead to it and away from it.

import { byId, write } from './dom.js';
import { state } from './state.js';
import { plain } from './text.js';

/** @param {string} id */
const input = id => /** @type {HTMLInputElement} */ (byId(id));

export function showLogin() {
  const { form, login, failure, samples } = state;
  const isRefused = failure?.kind === 'refused';
  const isOpen = form !== null && !(login && isRefused);
  const opens = isOpen && byId('login').hidden;
  byId('login').hidden = !isOpen;
  byId('cancel').hidden = failure?.kind === 'login';
  write('login-reason', plain(form ?? ''));
  if (opens) input('password').focus();
  byId('enter').hidden = isOpen || login !== null || !(samples.at(-1)?.needs_login || isRefused);
  byId('leave').hidden = !login;
  write('leave', login ? `Log out ${plain(login.user)}` : '');
}

/** Takes the login out of the form. */
export function readLogin() {
  const user = input('user').value || 'default';
  const text = new TextEncoder().encode(`${user}:${input('password').value}`);
  input('password').value = '';
  return { user, authorization: `Basic ${btoa(String.fromCharCode(...text))}` };
}
