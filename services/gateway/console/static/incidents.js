/** The incidents of the fleet or of a cluster, and each one as a post-mortem. */

import { call } from './api.js';
import { h } from './dom.js';
import { clusterId, shorten, summary } from './fleet.js';
import { ago, dayText, facts, href, mark, notFound, prose, timeText, unknownCluster } from './show.js';
import { answerTo, update } from './updates.js';

const PAGE_SIZE = 100;
const RECENT = 5;
const REFRESH_MS = 2_000;
const MARKS = { VERDICT_CRITICAL: 'critical', VERDICT_WARNING: 'warning', VERDICT_HEALTHY: 'good' };

/** The page of the list that is shown, and its cluster. */
let shown = { id: undefined, token: '' };

const ask = (method, request) => answerTo(`${method} ${JSON.stringify(request)}`, Math.floor(Date.now() / REFRESH_MS), () => call(`IncidentService/${method}`, request));
const markOf = ({ verdict }) => mark(MARKS[verdict] ?? 'unknown');

function incidentLine(incident, ofCluster = false) {
  const { incidentId, cluster, beginTime, endTime, cause, loss, mayHaveLost } = incident;
  const begin = Date.parse(beginTime);
  const title = [!ofCluster && (shorten(cluster) || 'The nodes of primacy'), incident.summary].filter(Boolean).join(': ');
  return h(
    'li',
    { key: incidentId },
    h(
      'a',
      { href: href('incident', incidentId) },
      h('time', null, ofCluster ? ago(begin) : timeText(begin)),
      markOf(incident),
      h('span', { class: 'what' }, h('b', null, title), h('span', { class: 'quiet' }, prose(cause)), mayHaveLost && h('b', { class: 'weak' }, `Data loss: ${shorten(loss)}`)),
      h('span', { class: 'took' }, !endTime && 'not over yet'),
    ),
  );
}

/** Return the last incidents of a cluster, for its page. */
export function recentIncidents(id) {
  const { incidents, nextPageToken } = ask('ListIncidents', { cluster: id, page_size: RECENT }).value ?? {};
  const more = nextPageToken && h('p', null, h('a', { href: href('incidents', id) }, 'All incidents'));
  return incidents && h('section', { key: 'incidents', class: 'past', 'aria-label': 'Incidents' }, h('h2', null, 'Incidents'), h('ul', { class: 'line' }, incidents.map((incident) => incidentLine(incident, true))), more);
}

/** Return the incidents of the fleet, or those of the cluster with this name. */
export function incidentsView(name) {
  const id = clusterId(name);
  if (name && !id) return unknownCluster(name);
  if (shown.id !== id) shown = { id, token: '' };
  const { value, error } = ask('ListIncidents', { cluster: id, page_size: PAGE_SIZE, page_token: shown.token });
  const days = Map.groupBy(value?.incidents ?? [], ({ beginTime }) => dayText(Date.parse(beginTime)));
  const turnTo = (token) => () => {
    shown.token = token;
    update();
  };
  return [
    h('div', { class: 'toolbar' }, h('h1', null, id ? `Incidents of ${summary(id).alias}` : 'Incidents')),
    error && h('p', { class: 'notice critical' }, error.message),
    [...days].map(([day, incidents]) => h('section', { key: day }, h('h2', null, day), h('ul', { class: 'line' }, incidents.map((incident) => incidentLine(incident))))),
    value && !days.size && h('p', { class: 'empty' }, 'No incident is recorded.'),
    h(
      'div',
      { class: 'menu' },
      shown.token && h('button', { type: 'button', onclick: turnTo('') }, 'Newest incidents'),
      value?.nextPageToken && h('button', { type: 'button', onclick: turnTo(value.nextPageToken) }, 'Older incidents'),
    ),
  ];
}

/** Return one incident, in the words of its post-mortem. */
export function incidentView(id) {
  if (!id || clusterId(id)) return incidentsView(id);
  const { value: { incident, postMortem } = {}, error } = ask('GetIncident', { incident_id: id });
  if (error) return notFound([400, 404].includes(error.status) ? `There is no incident ${id}.` : `The incident cannot be shown: ${error.message}.`);
  if (!postMortem) return h('p', { class: 'empty' }, 'Loading …');
  const { title, lines = [], note, markdown } = postMortem;
  const entry = ({ time, source, text, advice, recoveryId }, index) =>
    h(
      'li',
      { key: index },
      h('time', null, time),
      h('div', null, h('p', null, h('b', null, `${source}:`), ' ', prose(text), recoveryId && [' ', h('a', { href: href('recovery', recoveryId) }, 'See the steps')]), advice && h('p', { class: 'quiet' }, prose(advice))),
    );
  return [
    h(
      'div',
      { class: 'toolbar' },
      h('h1', null, markOf(incident), ' ', shorten(title)),
      h(
        'div',
        { class: 'actions' },
        clusterId(incident.clusterId) && h('a', { class: 'button', href: href('cluster', incident.clusterId) }, 'The cluster'),
        h('a', { class: 'button', href: `data:text/markdown;charset=utf-8,${encodeURIComponent(markdown)}`, download: `${incident.incidentId}.md` }, 'Download as Markdown'),
      ),
    ),
    facts(...postMortem.facts.map(({ label, text }) => [label, prose(text)])),
    h('h2', null, 'Timeline (UTC)'),
    h('ol', { class: 'steps' }, lines.map(entry)),
    note && h('p', { class: 'quiet' }, note),
  ];
}
