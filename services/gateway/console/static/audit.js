/** The audit log: who changed what, newest first. */

import { call } from './api.js';
import { h } from './dom.js';
import { dayText, href, mark, table, timeText } from './show.js';
import { answerTo, update } from './updates.js';

const PAGE_SIZE = 100;
const REFRESH_MS = 5_000;
const HIDDEN_FIELDS = ['request_id', 'owner', 'etag'];

let search = { text: '', page_token: '' };

function show(wanted) {
  search = { ...search, page_token: '', ...wanted };
  update();
}

export function auditView() {
  const version = JSON.stringify(search) + Math.floor(Date.now() / REFRESH_MS);
  const { value, error } = answerTo('audit', version, () => call('AuditService/ListAuditRecords', { ...search, page_size: PAGE_SIZE }));
  const days = Map.groupBy(value?.records ?? [], ({ startTime }) => dayText(Date.parse(startTime)));
  return [
    h(
      'div',
      { class: 'toolbar' },
      h('h1', null, 'Audit log'),
      h('input', { id: 'search', type: 'search', placeholder: 'Server, cluster or reason', 'aria-label': 'Search the arguments of calls', value: search.text, oninput: (event) => show({ text: event.target.value }) }),
    ),
    error && h('p', { class: 'notice critical' }, error.message),
    [...days].map(([day, records]) => h('section', { key: day }, h('h2', null, day), table(`Calls of ${day}`, ['Time', 'Caller', 'Call', 'Result', 'Arguments'], records.map(cells)))),
    value && !days.size && h('p', { class: 'empty' }, search.text ? 'No call on this page matches.' : 'No call was recorded yet.'),
    h(
      'div',
      { class: 'menu' },
      search.page_token && h('button', { type: 'button', onclick: () => show({}) }, 'Newest calls'),
      value?.nextPageToken && h('button', { type: 'button', onclick: () => show({ page_token: value.nextPageToken }) }, 'Older calls'),
    ),
  ];
}

function cells({ startTime, caller, claimedName, method, status, reason, problem, recoveryId, arguments: request }) {
  const name = method.split('/').at(-1);
  return [
    timeText(Date.parse(startTime)),
    caller || `${claimedName ?? 'unknown'} (not authenticated)`,
    recoveryId ? h('a', { href: href('recovery', recoveryId) }, name) : name,
    status === 'OK' ? [mark('good', ''), ' ok'] : [mark('critical', ''), ` ${reason || status}`],
    [h('code', null, argumentsText(request)), problem && h('p', { class: 'error' }, problem)],
  ];
}

function argumentsText(json = '{}') {
  try {
    const fields = Object.entries(JSON.parse(json)).filter(([name]) => !HIDDEN_FIELDS.includes(name));
    return fields.map(([name, value]) => `${name}=${JSON.stringify(value)}`).join(' ');
  } catch {
    return json; // A long request was truncated.
  }
}
