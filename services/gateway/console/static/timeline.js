/** The last minutes, hour or day of a cluster: which server was the primary, the lag of its replicas, and what happened. */

import { call } from './api.js';
import { h } from './dom.js';
import { asWords, get, sentence, shorten } from './fleet.js';
import { duration, href, longName, mark, span, timeText } from './show.js';
import { answerTo, update } from './updates.js';

const MINUTE = 60_000;
const RANGES = { 'Last 10 min': 10 * MINUTE, 'Last hour': 60 * MINUTE, 'Last day': 24 * 60 * MINUTE };
const PROMOTIONS = ['dead_primary', 'dead_co_primary', 'forced_failover', 'forced_takeover', 'switchover'];
const MARKS = { running: 'working', succeeded: 'good', failed: 'critical', cancelled: 'paused' };
const TICKS = 4;
/** The scale of the lag does not magnify less than this, in milliseconds. */
const LEAST_SCALE = 5_000;

let chosen = 'Last hour';

/** Return the timeline; `recoveries` are the entries of the cluster, newest first. */
export function timeline(id, primary, recoveries) {
  const end = Date.now();
  const start = end - RANGES[chosen];
  const at = (moment) => Math.min(100, Math.max(0, (100 * (moment - start)) / (end - start)));
  const version = `${Math.floor(end / (MINUTE / 4))} ${recoveries.length}`;
  const samples = answerTo(`lag ${id}`, version, () => call('HealthService/GetHealth', { cluster: id, with_lag_history: true })).value?.lagHistory ?? [];
  const changes = answerTo(`changes ${id}`, version, () => call('AnalysisService/ListChanges', { cluster: id, page_size: 200 })).value?.changes ?? [];
  const lags = samples.map(({ beginTime, lag }) => [Date.parse(beginTime), duration(lag) ?? 0]).filter(([moment]) => moment + MINUTE > start);
  const highest = Math.max(0, ...lags.map(([, lag]) => lag));
  const choose = (name) => () => {
    chosen = name;
    update();
  };
  const row = (title, ...content) => [h('span', { class: 'quiet' }, title), h('div', { class: 'track' }, content)];
  return h(
    'section',
    { class: 'timeline', 'aria-label': 'Timeline' },
    h('header', null, h('h2', null, 'Timeline'), Object.keys(RANGES).map((name) => h('button', { key: name, type: 'button', class: 'chip', 'aria-pressed': String(name === chosen), onclick: choose(name) }, name))),
    row('Primary', terms(primary, recoveries, Math.max(start, knownSince(id, recoveries, samples)), end).map(({ server, from, to }, index) => h('span', { class: `term term${index % 2}`, title: `${server} until ${timeText(to)}`, style: { left: `${at(from)}%`, width: `${at(to) - at(from)}%` } }, longName(server)))),
    row('Lag', lagChart(lags, Math.max(highest, LEAST_SCALE), at), h('span', { class: 'highest quiet' }, lags.length ? (highest ? `peak ${span(highest)}` : 'none') : 'not known')),
    row('Events', events(recoveries, changes).filter(({ moment }) => moment >= start).map(({ moment, state, text, link }) => h('a', { class: 'event', href: link, title: `${timeText(moment)} ${text}`, style: { left: `${at(moment)}%` } }, mark(state, text)))),
    h('span'),
    h('div', { class: 'ticks quiet' }, Array.from({ length: TICKS + 1 }, (_, index) => h('span', null, index === TICKS ? 'now' : timeText(start + ((end - start) * index) / TICKS).slice(0, 5)))),
  );
}

/** Return the earliest moment at which the cluster is known to have had a primary; nothing is drawn before it. */
function knownSince(id, recoveries, samples) {
  const published = get('primary', id)?.since ?? Infinity;
  if (!recoveries.some(([, recovery]) => hasPromoted(recovery))) return published;
  return Math.min(published, recoveries.at(-1)[1].start, ...samples.slice(0, 1).map(({ beginTime }) => Date.parse(beginTime)));
}

const hasPromoted = ({ kind, state, failed, successor }) => PROMOTIONS.includes(kind) && successor && successor !== failed && !['running', 'failed', 'cancelled'].includes(state);

/** Return the periods of the primaries, newest first. */
function terms(primary, recoveries, start, end) {
  const periods = [];
  let [server, to] = [primary, end];
  for (const [, recovery] of recoveries) {
    const { failed, successor, end: moment } = recovery;
    if (!hasPromoted(recovery) || moment < start) continue;
    periods.push({ server: successor, from: moment, to });
    [server, to] = [failed, moment];
  }
  return server && start < end ? [...periods, { server, from: start, to }] : periods;
}

/** Return a bar for each minute with a known lag; a lag of zero is a thin line, and an unknown one a gap. */
function lagChart(lags, scale, at) {
  const bar = ([moment, lag]) => `M${at(moment)} 100V${97 - (97 * lag) / scale}H${at(moment + MINUTE)}V100Z`;
  return h('svg', { class: 'lags', viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': true }, h('path', { d: lags.map(bar).join('') }));
}

/** Return the findings that began, then the recoveries, which are drawn above them. */
function events(recoveries, changes) {
  const begun = changes.filter(({ after }) => after !== 'FINDING_KIND_NO_PROBLEM');
  return [
    ...begun.map(({ changeTime, instance, after }) => ({ moment: Date.parse(changeTime), state: 'warning', text: `${asWords(after?.replace('FINDING_KIND_', '').toLowerCase())}: ${shorten(instance)}` })),
    ...recoveries.map(([id, recovery]) => ({ moment: recovery.start, state: MARKS[recovery.state] ?? 'warning', text: sentence(recovery), link: href('recovery', id) })),
  ];
}
