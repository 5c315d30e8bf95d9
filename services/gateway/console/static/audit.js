/** The audit log: who changed what, newest first. */

import { call } from './api.js';
import { h } from './dom.js';
import { clusterId, get, shorten, summary } from './fleet.js';
import { dayText, href, mark, table, timeText } from './show.js';
import { answerTo, update } from './updates.js';

const PAGE_SIZE = 100;
const REFRESH_MS = 5_000;
const HIDDEN_FIELDS = ['request_id', 'owner', 'etag', 'cluster', 'cluster_id', 'validate_only', 'update_mask', 'digest'];
/** These only modify a call, so `false` says nothing; unlike `read_only`. */
const UNSET_FLAG = /^(force|cancel|skip_|accept_|allow_|choose_)/;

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
    [...days].map(([day, records]) => h('section', { key: day }, h('h2', null, day), table(`Calls of ${day}`, ['Time', 'Who', 'Action', 'Cluster', 'Result', 'Details'], records.map(cells)))),
    value && !days.size && h('p', { class: 'empty' }, search.text ? 'No call on this page matches.' : 'No call was recorded yet.'),
    h(
      'div',
      { class: 'menu' },
      search.page_token && h('button', { type: 'button', onclick: () => show({}) }, 'Newest calls'),
      value?.nextPageToken && h('button', { type: 'button', onclick: () => show({ page_token: value.nextPageToken }) }, 'Older calls'),
    ),
  ];
}

function cells({ startTime, caller, claimedName, method, status, reason, problem, recoveryId, arguments: json }) {
  const request = parseRequest(json);
  const words = method.split('/').at(-1).replace(/(?<=[a-z])[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`);
  const action = request.validate_only ? `Dry run: ${words.toLowerCase()}` : words;
  const cluster = findField(request, 'cluster') ?? findField(request, 'cluster_id');
  const id = clusterId(cluster ?? findField(request, 'instance')) ?? get('recovery', recoveryId)?.cluster;
  return [
    timeText(Date.parse(startTime)),
    caller || `${claimedName ?? 'unknown'} (not authenticated)`,
    recoveryId && !request.validate_only ? h('a', { href: href('recovery', recoveryId) }, action) : action,
    id ? h('a', { href: href('cluster', id) }, shorten(summary(id).alias)) : cluster,
    status === 'OK' ? [mark('good', ''), ' ok'] : [mark('critical', ''), ` ${(reason || status).replaceAll('_', ' ').toLowerCase()}`],
    [h('p', null, details(request).join(' · ')), problem && h('p', { class: 'error' }, problem)],
  ];
}

function parseRequest(json = '{}') {
  try {
    return JSON.parse(json);
  } catch {
    return { request: json }; // A long request was truncated.
  }
}

/** Return the first field of a name in a request or its inner messages. */
const findField = (message, name) => (message && typeof message === 'object' ? (message[name] ?? Object.values(message).map((inner) => findField(inner, name)).find(Boolean)) : undefined);

/** Return the fields of a request in words, also those of inner messages: `durability: strict`. */
function details(value, name = '') {
  if (HIDDEN_FIELDS.includes(name) || value === '' || value === null) return [];
  if (Array.isArray(value)) return value.flatMap((element) => details(element, name));
  if (typeof value === 'object' && name.includes(':')) {
    // An entry of a map by server has the changes for that server, so `false` means unchanged.
    const changes = Object.entries(value).flatMap(([field, inner]) => (inner === false ? [] : details(inner, field)));
    return [`${shorten(name)} (${changes.join(', ')})`];
  }
  if (typeof value === 'object') return Object.entries(value).flatMap(([field, inner]) => details(inner, field));
  const label = name.replaceAll('_', ' ');
  if (typeof value === 'boolean') return value ? [label] : UNSET_FLAG.test(name) ? [] : [`${label}: no`];
  // The value of an enum repeats the name of its type, which is usually that of the field: DURABILITY_STRICT.
  const isEnum = /^[A-Z]+(_[A-Z]+)+$/.test(value);
  const text = isEnum ? value.split(`${name.toUpperCase()}_`).at(-1).replaceAll('_', ' ').toLowerCase() : shorten(String(value));
  return [`${label}: ${text}`];
}
