/** The whole fleet: a row for each cluster, those that need attention first. Only the rows in sight exist. */

import { fleetButton } from './actions.js';
import { h } from './dom.js';
import { clusters, fleet, matchesWord, stateOfVerdict, WORST_FIRST } from './fleet.js';
import { unmetConditions } from './health.js';
import { reportView } from './report.js';
import { href, longName, mark, plural, prose, span, STATES } from './show.js';
import { update } from './updates.js';

const SPARE = 8;
const MAX_SHAPES = 5;
/** Width of a screen that has place for two clusters side by side. */
const WALL = 1_920;
const filter = { text: '', state: '' };
let heights = null;

addEventListener('scroll', update, { passive: true });
addEventListener('resize', () => {
  heights = null;
  update();
});
addEventListener('keydown', (event) => {
  if (event.key !== '/' || event.target.matches('input, textarea')) return;
  const search = document.getElementById('search');
  if (search) {
    event.preventDefault();
    search.focus();
  }
});

export function fleetView() {
  const summaries = clusters();
  const state = stateOfVerdict(fleet.verdict);
  const wanted = filter.text.toLowerCase().split(/\s+/).filter(Boolean);
  const rows = summaries.filter(
    (cluster) => (!filter.state || cluster.state === filter.state) && wanted.every((word) => matchesWord(cluster, word)),
  );
  return [
    h(
      'div',
      { class: 'toolbar' },
      h('h1', null, mark(state, ''), ' ', HEADLINES[state]),
      h('p', { class: 'summary' }, prose(fleet.verdict.summary)),
      h('div', { class: 'filters' }, counts(summaries)),
      // Also without clusters: a page that connects again has none for a moment, and would lose what is being typed.
      h('input', {
        id: 'search',
        type: 'search',
        placeholder: 'Host, alias, label or tag',
        'aria-label': 'Search clusters by host, alias, label, tag or version',
        value: filter.text,
        oninput: (event) => {
          filter.text = event.target.value;
          update();
        },
      }),
      fleetButton('Discover', { title: 'Discover a cluster', request: { method: 'DiscoveryService/Discover' }, input: 'instance', isRisky: true }),
    ),
    h('section', { class: 'problems', 'aria-label': 'Conditions of the group' }, unmetConditions(fleet.verdict)),
    reportView(new Set(rows.map(({ id }) => id))),
    rows.length ? table(rows) : h('p', { class: 'empty' }, prose(emptyText(summaries))),
  ];
}

const HEADLINES = { good: 'Healthy', pending: 'Pending', unknown: 'Health is unknown', warning: 'Warning', critical: 'Critical' };

function emptyText(summaries) {
  if (summaries.length) return 'No cluster matches.';
  if (fleet.caller === null) return 'Connecting …';
  return 'No cluster is known yet. Add its servers with `primacy discover HOST:PORT`.';
}

const counts = (summaries) =>
  WORST_FIRST.map((state) => {
    const count = summaries.filter((cluster) => cluster.state === state).length;
    if (!count && filter.state !== state) return null;
    const choose = () => {
      filter.state = filter.state === state ? '' : state;
      update();
    };
    const label = `${count.toLocaleString('en')} ${STATES[state]}`;
    return h('button', { key: state, type: 'button', class: 'chip', 'aria-pressed': String(filter.state === state), onclick: choose }, mark(state, ''), label);
  });

/** Return the heights of a row without and with a remark, in pixels, as the style sheet has them. */
function rowHeights() {
  const style = getComputedStyle(document.documentElement);
  return ['--row', '--tall-row'].map((name) => parseFloat(style.getPropertyValue(name)) * parseFloat(style.fontSize));
}

function table(rows) {
  heights ??= rowHeights();
  const [low, tall] = heights;
  const lanes = innerWidth < WALL || rows.length * low < innerHeight * 0.8 ? 1 : 2;
  const tops = [0];
  for (let at = 0; at < rows.length; at += lanes) {
    tops.push(tops.at(-1) + (rows.slice(at, at + lanes).some((cluster) => cluster.remark) ? tall : low));
  }
  const above = -(document.getElementById('clusters')?.getBoundingClientRect().top ?? 0);
  const line = Math.max(0, tops.findLastIndex((top) => top <= above) - SPARE);
  const from = line * lanes;
  const to = (tops.findLastIndex((top) => top <= Math.max(0, above) + innerHeight) + SPARE) * lanes;
  return h(
    'div',
    { role: 'table', 'aria-label': 'Clusters', 'aria-rowcount': rows.length + 1, class: `lanes${lanes}` },
    h('div', { class: 'lanes', role: 'presentation' }, titles(), lanes > 1 && titles(true)),
    h(
      'div',
      { id: 'clusters', role: 'rowgroup', style: { height: `${tops.at(-1)}px` } },
      h('div', { role: 'presentation', class: 'lanes', style: { transform: `translateY(${tops[line]}px)` } }, rows.slice(from, to).map((cluster, index) => row(cluster, from + index + 2))),
    ),
  );
}

const titles = (isRepeated = false) =>
  h(
    'div',
    { class: 'columns', role: 'row', 'aria-hidden': isRepeated && 'true' },
    ['Cluster', 'Primary', 'Replicas', 'Lag', 'A failover now'].map((name) => h('span', { role: 'columnheader' }, name)),
    h('span', { role: 'columnheader', class: 'unseen' }, 'Remark'),
  );

const row = (cluster, index) =>
  h(
    'div',
    { key: cluster.id, class: `cluster-row ${cluster.state}${cluster.running ? ' working' : ''}${cluster.remark ? ' remarked' : ''}`, role: 'row', 'aria-rowindex': index },
    h('span', { role: 'cell', class: 'name' }, mark(cluster.state), h('a', { href: href('cluster', cluster.id) }, longName(cluster.alias))),
    h('span', { role: 'cell', class: 'primary' }, longName(cluster.primary) ?? 'none'),
    h('span', { role: 'cell', class: 'replicas', title: plural(cluster.liveReplicas, 'replica') }, replicas(cluster)),
    h('span', { role: 'cell', class: 'lag' }, cluster.liveReplicas ? lag(cluster.lag) : ''),
    h('span', { role: 'cell', class: `loss ${cluster.loss.good === false ? 'weak' : ''}` }, cluster.loss.word),
    h('span', { role: 'cell', class: 'remark', title: cluster.remark }, prose(cluster.remark)),
  );

const lag = (seconds) => (seconds === null ? 'unknown' : seconds < 1 ? '0 s' : span(seconds * 1_000).replace('.0', ''));

/** Return how many replicas respond, and a shape for each that is not healthy. */
function replicas({ replicas: states, liveReplicas }) {
  const bad = states.filter((state) => state !== 'good');
  return [
    h('span', { class: 'count' }, liveReplicas),
    bad.length > 0 && h('span', { class: 'dots', role: 'img', 'aria-label': `${bad.length} not healthy` }, bad.slice(0, MAX_SHAPES).map((state) => mark(state, ''))),
  ];
}
