/** Small parts that all views use: shapes, times, links. */

import { h } from './dom.js';
import { fleet, shorten } from './fleet.js';

const SHAPES = {
  good: ['circle', { cx: 8, cy: 8, r: 4.5 }],
  warning: ['path', { d: 'M8 1.5 15 14H1Z' }],
  critical: ['path', { d: 'M5 1h6l4 4v6l-4 4H5l-4-4V5Z' }],
  working: ['path', { d: 'M8 1a7 7 0 1 1-7 7h3a4 4 0 1 0 4-4Z' }],
  paused: ['path', { d: 'M3 2h4v12H3ZM9 2h4v12H9Z' }],
  pending: ['path', { d: 'M3 2h10L9 8l4 6H3l4-6Z' }],
  unknown: ['circle', { cx: 8, cy: 8, r: 5, class: 'hollow' }],
};

export const STATES = {
  good: 'healthy',
  warning: 'warning',
  critical: 'critical',
  working: 'recovering',
  paused: 'out of service',
  pending: 'pending',
  unknown: 'unknown',
};

/** Return a state as a shape with a colour, and as a word for those who see neither; no word if the text beside it says it. */
export const mark = (state, word = STATES[state]) =>
  h('svg', { class: `mark ${state}`, viewBox: '0 0 16 16', ...(word ? { role: 'img', 'aria-label': word } : { 'aria-hidden': 'true' }) }, h(...SHAPES[state]));

export const UNITS = [
  [86_400_000, 'd'],
  [3_600_000, 'h'],
  [60_000, 'min'],
  [1_000, 's'],
];

/** Return milliseconds as people say them: 186 ms, 2.4 s, 5 min. */
export function span(milliseconds) {
  if (milliseconds === null || milliseconds === undefined) return '–';
  if (milliseconds < 1_000) return `${Math.round(milliseconds)} ms`;
  if (milliseconds < 10_000) return `${(milliseconds / 1_000).toFixed(1)} s`;
  const [size, unit] = UNITS.find(([each]) => milliseconds >= each);
  return `${Math.floor(milliseconds / size)} ${unit}`;
}

/** Return a duration of protobuf's JSON, `0.186s`, in milliseconds. */
export const duration = (text) => (text ? parseFloat(text) * 1_000 : undefined);

export const ago = (moment) => `${span(Math.max(1_000, Date.now() - moment)).replace(/\.\d/, '')} ago`;

const clock = new Intl.DateTimeFormat('en-GB', { hour: '2-digit', minute: '2-digit', second: '2-digit' });
const day = new Intl.DateTimeFormat('en-GB', { weekday: 'long', day: 'numeric', month: 'long' });
export const timeText = (moment) => clock.format(moment);
export const dayText = (moment) => day.format(moment);

/** The port, and the end of the host name. */
const TAIL = 9;

/** Return a name without the common domain, and shortened in the middle if there is still no room: names may differ at either end. */
export function longName(name) {
  const short = shorten(name);
  return name && h('span', { class: 'long', title: name, 'aria-label': short }, h('span', null, short.slice(0, -TAIL)), short.slice(-TAIL));
}

/** Return a drain or a downtime with its reason, owner and end. */
export function absenceText({ kind, by, reason, until }) {
  const end = until && `${kind === 'downtime' ? 'until' : 'planned until'} ${dayText(until)}, ${timeText(until).slice(0, 5)}`;
  return [reason, by && `by ${by}`, end].filter(Boolean).join(' · ');
}

/** Return the page for a name in the address that no cluster has. */
export const unknownCluster = (name) => notFound(name ? `There is no cluster ${name}.` : 'This address names no cluster.');

export const notFound = (text) => h('p', { class: 'empty' }, fleet.caller ? [text, ' ', h('a', { href: href('') }, 'Show the fleet')] : 'Connecting …');

/** Return a text whose host names are not broken at their hyphens, and whose arrows stay with the next name. */
export const unbroken = (text) => text.split(/(?<!\S)((?:(?:→|->) )?\S*\w-\w\S*)/).map((part, index) => (index % 2 ? h('span', { class: 'word' }, part) : part));

/** Return a sentence of a service, in which `commands` stand between backticks. */
export const prose = (text) => text?.split('`').map((part, index) => (index % 2 ? h('code', { key: index }, part) : unbroken(shorten(part))));

export const href = (...parts) => `#/${parts.map(encodeURIComponent).join('/')}`;

export const plural = (count, word) => `${count.toLocaleString('en')} ${word}${count === 1 ? '' : 's'}`;

/** Return a list of terms and what they mean; a row without a value is left out. */
export const facts = (...rows) =>
  h(
    'dl',
    { class: 'facts' },
    rows
      .filter(([, value]) => value !== undefined && value !== null && value !== '' && value !== false)
      .map(([name, value]) => h('div', { key: name }, h('dt', null, name), h('dd', null, value))),
  );

/** Return the value of a protobuf enum in words, without its prefix. */
export const enumWords = (value, prefix) => value?.replace(prefix, '').replaceAll('_', ' ').toLowerCase();

/** Return a table that scrolls sideways on a narrow screen, also by keyboard. */
export const table = (label, names, rows) =>
  h(
    'div',
    { class: 'scroll', role: 'region', 'aria-label': label, tabindex: 0 },
    h(
      'table',
      null,
      h('thead', null, h('tr', null, names.map((name) => h('th', { scope: 'col' }, name)))),
      h('tbody', null, rows.map((cells, index) => h('tr', { key: index }, cells.map((cell) => h('td', null, cell))))),
    ),
  );
