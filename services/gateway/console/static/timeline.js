/** The last minutes, hour or day of a cluster: its primaries, its writes, the lag of its replicas, and what happened. */

import { call } from './api.js';
import { chartView } from './chart.js';
import { h } from './dom.js';
import { asWords, capitalised, get, sentence, shorten } from './fleet.js';
import { duration, href, longName, mark, span, timeText } from './show.js';
import { answerTo, update } from './updates.js';

const MINUTE = 60_000;
const RANGES = { 'Last 10 min': 10 * MINUTE, 'Last hour': 60 * MINUTE, 'Last day': 24 * 60 * MINUTE };
const MARKS = { running: 'working', succeeded: 'good', failed: 'critical', cancelled: 'paused' };
const MIN_RANGE = 2 * MINUTE;
/** Further replicas are left out of the chart: those with the lowest lag. */
const MAX_LINES = 8;

let chosen = 'Last hour';

/** Return the timeline; `recoveries` are the entries of the cluster, newest first. */
export function timeline(id, primary, recoveries) {
  const end = Date.now();
  const version = `${Math.floor(end / (MINUTE / 4))} ${recoveries.length}`;
  const { lagHistory = [], writeHistory = [] } = answerTo(`history of ${id}`, version, () => call('HealthService/GetHealth', { cluster: id, with_lag_history: true })).value ?? {};
  const changes = answerTo(`changes ${id}`, version, () => call('AnalysisService/ListChanges', { cluster: id, page_size: 200 })).value?.changes ?? [];
  const firstKnown = Math.min(end, recoveries.at(-1)?.[1].start ?? end, ...[lagHistory[0], writeHistory[0]].filter(Boolean).map(({ beginTime }) => Date.parse(beginTime)));
  const start = Math.max(end - RANGES[chosen], Math.min(firstKnown - MINUTE, end - MIN_RANGE));
  const at = (moment) => Math.min(100, Math.max(0, (100 * (moment - start)) / (end - start)));
  const choose = (name) => () => {
    chosen = name;
    update();
  };
  const promotions = recoveries.map(([, recovery]) => recovery).filter((recovery) => hasPromoted(recovery) && recovery.end >= start);
  const firstMinute = Math.ceil(start / MINUTE);
  const times = Array.from({ length: Math.floor(end / MINUTE) - firstMinute + 1 }, (_, index) => (firstMinute + index) * MINUTE);
  const common = {
    times,
    range: [start, end],
    outages: recoveries.filter(([, { outageEnd }]) => outageEnd >= start).map(([, { outage, outageEnd: to }]) => ({ from: to - outage, to })),
    promotions: promotions.map((recovery) => ({ moment: recovery.end, label: `${capitalised(recovery.procedure)} to ${shorten(recovery.successor)}` })),
  };
  const writes = [line('Transactions', times, writeHistory, (sample) => sample.transactionsPerSecond ?? 0)];
  const chart = (name, lines, format, minTop) => {
    const highest = Math.max(-1, ...lines.map(peakOf));
    const peak = highest < 0 ? 'not known yet' : `peak ${format(highest)}`;
    return [h('h3', null, name, ' ', h('span', { class: 'highest quiet' }, peak)), highest >= 0 && chartView({ ...common, name, description: `${name}, ${peak}`, lines, format, minTop })];
  };
  const row = (title, ...content) => [h('span', { class: 'quiet' }, title), h('div', { class: 'track' }, content)];
  return h(
    'section',
    { class: 'timeline', 'aria-label': 'Timeline' },
    h('header', null, h('h2', null, 'Timeline'), Object.keys(RANGES).map((name) => h('button', { key: name, type: 'button', class: 'chip', 'aria-pressed': String(name === chosen), onclick: choose(name) }, name))),
    row('Primary', terms(primary, recoveries, Math.max(start, knownSince(id, recoveries, lagHistory)), end).map(({ server, from, to }, index) => h('span', { class: `term term${index % 2}`, title: `${server} until ${timeText(to)}`, style: { left: `${at(from)}%`, width: `${at(to) - at(from)}%` } }, longName(server)))),
    row('Events', events(recoveries, changes).filter(({ moment }) => moment >= start).map(({ moment, state, text, link }) => h('a', { class: link ? 'event' : 'event onset', href: link, title: `${timeText(moment)} ${text}`, style: { left: `${at(moment)}%` } }, mark(state, text)))),
    chart('Transactions per second', writes, (rate) => rate.toLocaleString('en', { notation: 'compact' }), 1),
    chart('Replication lag', lagLines(times, lagHistory), (seconds) => (seconds < 600 ? `${Number(seconds.toFixed(1))} s` : span(1_000 * seconds)), 5),
  );
}

/** Return a line of a chart, with a value for each of `times`; `valueOf` may return undefined. */
function line(label, times, samples, valueOf) {
  const byMinute = new Map(samples.map((sample) => [Math.round(Date.parse(sample.beginTime) / MINUTE) * MINUTE, sample]));
  return { label, values: times.map((moment) => (byMinute.has(moment) ? (valueOf(byMinute.get(moment)) ?? null) : null)) };
}

const peakOf = ({ values }) => Math.max(-1, ...values.filter((value) => value !== null));

/** Return the lag in seconds of each replica. Beyond the last hour, only the highest lag is kept. */
function lagLines(times, samples) {
  const seconds = (text) => text && duration(text) / 1_000;
  const highest = line('Highest lag', times, samples, (sample) => seconds(sample.lag));
  const replicas = [...new Set(samples.flatMap((sample) => Object.keys(sample.replicaLags ?? {})))].sort();
  const lines = replicas.map((name) => line(shorten(name), times, samples, (sample) => seconds(sample.replicaLags?.[name])));
  if (!lines.length || (times.length > 60 && highest.values.slice(0, -60).some((value) => value !== null))) return [highest];
  const shown = lines.toSorted((first, second) => peakOf(second) - peakOf(first)).slice(0, MAX_LINES);
  return lines.filter((candidate) => shown.includes(candidate));
}

/** Return the earliest moment at which the cluster is known to have had a primary; nothing is drawn before it. */
function knownSince(id, recoveries, samples) {
  const published = get('primary', id)?.since ?? Infinity;
  if (!recoveries.some(([, recovery]) => hasPromoted(recovery))) return published;
  return Math.min(published, recoveries.at(-1)[1].start, ...samples.slice(0, 1).map(({ beginTime }) => Date.parse(beginTime)));
}

const hasPromoted = ({ promoted, state }) => promoted && state !== 'running';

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

/** Return the findings that began, then the recoveries. Only a recovery has a link. */
function events(recoveries, changes) {
  const begun = changes.filter(({ after }) => after !== 'FINDING_KIND_NO_PROBLEM');
  return [
    ...begun.map(({ changeTime, instance, after }) => ({ moment: Date.parse(changeTime), state: 'warning', text: `${asWords(after?.replace('FINDING_KIND_', '').toLowerCase())}: ${shorten(instance)}` })),
    ...recoveries.map(([id, recovery]) => ({ moment: recovery.start, state: MARKS[recovery.state] ?? 'warning', text: sentence(recovery), link: href('recovery', id) })),
  ];
}
