// The console. `api` asks weft, `state` keeps what is known, and `render` draws that. This module connects them to the reader.

import { poll, resolveTransaction } from './api.js';
import { byId } from './dom.js';
import { readLogin } from './login.js';
import { render, renderStatus } from './render.js';
import { changeUser, changes, openTransaction, setForm, setPaused, state } from './state.js';

changes.addEventListener('change', render);
// Figures also grow old while nothing happens.
setInterval(renderStatus, 1000);
document.addEventListener('visibilitychange', poll);

byId('pause').addEventListener('click', () => {
  setPaused(!state.isPaused);
  poll();
});
byId('login').addEventListener('submit', event => {
  event.preventDefault();
  changeUser(readLogin());
  poll();
});
byId('leave').addEventListener('click', () => {
  changeUser(null);
  poll();
});
byId('enter').addEventListener('click', () => setForm('Users with a password may also resolve transactions.'));
byId('cancel').addEventListener('click', () => setForm(null));
byId('resolve').addEventListener('click', () => state.opened && resolveTransaction(state.opened.tid));
byId('close').addEventListener('click', () => openTransaction(null));
byId('transaction').addEventListener('close', () => openTransaction(null));

poll();
