// Builds and updates elements. Keys, names and errors come from users, so all texts become text nodes.
//
// Only what has changed is written, so that a screen reader, the focus and a selection stay where they are.

/**
 * What a cell shows.
 * @typedef {object} Cell
 * @property {string} text
 * @property {boolean} [isName] Users wrote the text.
 * @property {'' | 'warn' | 'bad'} [tone]
 * @property {string} [code] A line below, which one click selects.
 * @property {string} [small] A last line.
 * @property {[number, number][] | null} [parts] The marks of a bar, each from and to a share of its length.
 * @property {{ label: string, press: () => void }} [button] Makes the text a button.
 */

/** @type {WeakMap<Element, string>} What each cell or list shows. */
const shownIn = new WeakMap();

/** @param {string} id */
export const byId = id => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * @param {string | Element} target An element, or its id.
 * @param {string} text
 */
export function write(target, text) {
  const element = typeof target === 'string' ? byId(target) : target;
  if (element.textContent !== text) element.textContent = text;
}

/** @param {string} name */
export function make(name, className = '', text = '') {
  const element = document.createElement(name);
  if (className) element.className = className;
  element.textContent = text;
  return element;
}

/**
 * @param {string} name An element of SVG.
 * @param {Record<string, string | number>} attributes
 */
export function draw(name, attributes = {}) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', name);
  for (const [attribute, value] of Object.entries(attributes)) element.setAttribute(attribute, String(value));
  return element;
}

/**
 * @param {string} id A list.
 * @param {string[][]} items Each has a line, and any smaller lines below.
 */
export function showList(id, items) {
  if (!hasChanged(byId(id), items)) return;
  byId(id).replaceChildren(...items.map(([line, ...details]) => {
    const item = make('li', '', line);
    item.append(...details.filter(Boolean).map(detail => make('small', '', detail)));
    return item;
  }));
}

/**
 * Shows `items` as the rows of a table, or hides it if there are none. The row of an item stays the same element.
 * @template Item
 * @param {string} id
 * @param {Item[]} items
 * @param {(item: Item, index: number) => string | number} key
 * @param {(item: Item) => (string | Cell)[]} cells
 */
export function showRows(id, items, key, cells) {
  const table = /** @type {HTMLTableElement} */ (byId(id));
  const body = table.tBodies[0];
  const known = new Map([...body.rows].map(row => [row.dataset.key, row]));
  table.hidden = !items.length;
  for (const [index, item] of items.entries()) {
    const name = String(key(item, index));
    const row = known.get(name) ?? makeRow(table, name);
    known.delete(name);
    if (body.rows[index] !== row) body.insertBefore(row, body.rows[index] ?? null);
    for (const [column, cell] of cells(item).entries()) fill(row.cells[column], typeof cell === 'string' ? { text: cell } : cell);
  }
  for (const row of known.values()) row.remove();
}

/**
 * @param {HTMLTableElement} table
 * @param {string} key
 */
function makeRow(table, key) {
  const row = document.createElement('tr');
  row.dataset.key = key;
  for (const head of table.rows[0].cells) {
    const cell = make(head.cellIndex ? 'td' : 'th', head.className);
    if (!head.cellIndex) cell.setAttribute('scope', 'row');
    row.append(cell);
  }
  return row;
}

/**
 * @param {HTMLElement} element
 * @param {Cell} cell
 */
function fill(element, cell) {
  if (!hasChanged(element, cell)) return;
  const { text, isName, tone = '', code, small, parts, button } = cell;
  const main = button ? make('button', '', text) : make('span', `${isName ? 'name' : ''} ${tone}`.trim(), text);
  if (button) {
    main.setAttribute('aria-label', button.label);
    main.addEventListener('click', button.press);
  }
  element.replaceChildren(main);
  if (parts) element.append(bar(parts, tone));
  if (code) element.append(make('code', '', code));
  if (small) element.append(make('small', '', small));
}

/**
 * @param {[number, number][]} parts
 * @param {string} tone
 */
function bar(parts, tone) {
  const svg = draw('svg', { class: `bar ${tone}`, viewBox: '0 0 1000 6', preserveAspectRatio: 'none', 'aria-hidden': 'true' });
  svg.append(...parts.map(([from, to]) => draw('rect', { x: from * 1000, y: 0, width: Math.max(4, (to - from) * 1000), height: 6 })));
  return svg;
}

/**
 * Whether `element` showed something else than `content` at the last call.
 * @param {Element} element
 * @param {unknown} content
 */
function hasChanged(element, content) {
  const before = shownIn.get(element);
  shownIn.set(element, JSON.stringify(content));
  return shownIn.get(element) !== before;
}
