/** The audit log: who changed what, newest first. */

import { call } from './api.js';
import { h } from './dom.js';
import { clusterId, get, shorten, summary } from './fleet.js';
import { dayText, href, mark, table, timeText, unknownCluster } from './show.js';
import { answerTo, update } from './updates.js';

const PAGE_SIZE = 100;
const REFRESH_MS = 5_000;
const HIDDEN_FIELDS = ['request_id', 'owner', 'etag', 'cluster', 'cluster_id', 'validate_only', 'update_mask', 'digest', 'confirmed'];
/** The value of such a field repeats the name of its type: DURABILITY_STRICT. Any other text is shown as it was sent. */
const ENUM_FIELDS = ['kind', 'rule', 'mode', 'loss_rule', 'without_observers', 'durability'];
const SERVER_FIELDS = ['instance', 'source', 'successor'];
/** These only modify a call, so `false` says nothing; unlike `read_only`. */
const UNSET_FLAG = /^(force|cancel|skip_|accept_|allow_|choose_)/;

let search = { text: '', page_token: '' };

function show(wanted) {
  search = { ...search, page_token: '', ...wanted };
  update();
}

/** Return the calls for the whole fleet, or those about the cluster with this name. */
export function auditView(name) {
  const id = clusterId(name);
  if (name && !id) return unknownCluster(name);
  const request = { ...search, text: search.text || (id ? summary(id).alias : ''), page_size: PAGE_SIZE };
  const { value, error } = answerTo('audit', `${JSON.stringify(request)} ${Math.floor(Date.now() / REFRESH_MS)}`, () => call('AuditService/ListAuditRecords', request));
  const shown = (value?.records ?? []).filter((record) => !id || clusterOf(record) === id);
  const days = Map.groupBy(shown, ({ startTime }) => dayText(Date.parse(startTime)));
  return [
    h(
      'div',
      { class: 'toolbar' },
      h('h1', null, id ? `Audit log of ${summary(id).alias}` : 'Audit log'),
      h('input', { id: 'search', type: 'search', placeholder: 'Server, cluster or reason', 'aria-label': 'Search the arguments of calls', value: search.text, oninput: (event) => show({ text: event.target.value }) }),
    ),
    error && h('p', { class: 'notice critical' }, error.message),
    [...days].map(([day, records]) => h('section', { key: day }, h('h2', null, day), table(`Calls of ${day}`, ['Time', 'Who', 'Action', 'Cluster', 'Result', 'Details'], records.map(cells)))),
    value && !days.size && h('p', { class: 'empty' }, search.text || id ? 'No call on this page matches.' : 'No call was recorded yet.'),
    h(
      'div',
      { class: 'menu' },
      search.page_token && h('button', { type: 'button', onclick: () => show({}) }, 'Newest calls'),
      value?.nextPageToken && h('button', { type: 'button', onclick: () => show({ page_token: value.nextPageToken }) }, 'Older calls'),
    ),
  ];
}

const namedCluster = (request) => findField(request, 'cluster') ?? findField(request, 'cluster_id');

function clusterOf({ recoveryId, arguments: json }) {
  const request = parseRequest(json);
  return clusterId(namedCluster(request) ?? findField(request, 'instance')) ?? get('recovery', recoveryId ?? request.recovery_id)?.cluster;
}

function result({ status, reason }) {
  if (status !== 'OK') return [mark('critical', ''), ` ${(reason || status).replaceAll('_', ' ').toLowerCase()}`];
  return reason ? [mark('warning', ''), ' refused'] : [mark('good', ''), ' ok'];
}

function cells(record) {
  const { startTime, caller, claimedName, method, problem, recoveryId, changes = [], arguments: json } = record;
  const request = parseRequest(json);
  const words = method.split('/').at(-1).replace(/(?<=[a-z])[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`);
  const action = request.validate_only ? `Dry run: ${words.toLowerCase()}` : words;
  const id = clusterOf(record);
  return [
    timeText(Date.parse(startTime)),
    caller || `${claimedName ?? 'unknown'} (not authenticated)`,
    recoveryId && !request.validate_only ? h('a', { href: href('recovery', recoveryId) }, action) : action,
    id ? h('a', { href: href('cluster', id) }, shorten(summary(id).alias)) : namedCluster(request),
    result(record),
    [h('p', { class: 'typed' }, details(request).join(' · ')), changes.map((text) => h('p', { class: 'typed' }, text)), problem && h('p', { class: 'error' }, problem)],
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
  if (ENUM_FIELDS.includes(name)) return [`${label}: ${String(value).split(`${name.toUpperCase()}_`).at(-1).replaceAll('_', ' ').toLowerCase()}`];
  return [`${label}: ${SERVER_FIELDS.includes(name) ? shorten(value) : value}`];
}
