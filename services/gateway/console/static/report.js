/** The last 30 days of the fleet: promotions, outages, losses, and time without protection. */

import { h } from './dom.js';
import { fleet, shorten } from './fleet.js';
import { dayText, href, plural, table, timeText } from './show.js';

const MAX_ROWS = 50;
const COLUMNS = ['Cluster', 'Failovers', 'Switchovers', 'Lost', 'No writes', 'One copy', 'Unprotected', 'Unobserved'];

/** Return a summary that unfolds to a table of the clusters with these ids. */
export function reportView(ids) {
  const { clusters: reported = [], end, journalBegin, silentNodes } = fleet.report ?? {};
  const clusters = reported.filter(({ id }) => ids.has(id));
  if (!clusters.length) return null;
  const orMore = journalBegin ? '+' : '';
  const total = (count) => clusters.reduce((sum, cluster) => sum + count(cluster), 0);
  const lossyCount = total(({ lossyRecoveries = [] }) => lossyRecoveries.length);
  const notes = [
    clusters.length > MAX_ROWS && `These are the worst ${MAX_ROWS} of ${plural(clusters.length, 'cluster')}. Search for any other.`,
    journalBegin && `The journal begins on ${dayText(journalBegin)}: earlier recoveries, with their losses and outages, are missing.`,
    silentNodes && `No response from ${silentNodes.join(', ')}, which may have observed more.`,
    end && `As of ${timeText(end)}; renewed once a minute.`,
    'Unobserved is the time in which no node knew whether writes worked. The other times do not include it.',
  ];
  const row = ({ id, name, failovers, switchovers, times, unobserved, ...loss }) => [h('a', { href: href('incidents', id) }, shorten(name)), failovers + orMore, switchovers + orMore, lossView(loss, orMore), ...times, unobserved];
  return h(
    'details',
    { key: 'report', class: 'report' },
    h(
      'summary',
      null,
      `Last 30 days: ${orMore && 'at least '}${plural(total(({ failovers }) => failovers), 'failover')}, ${plural(total(({ switchovers }) => switchovers), 'switchover')}`,
      lossyCount > 0 && h('b', { class: 'weak' }, ` · ${lossyCount} may have lost data`),
    ),
    table('Last 30 days', COLUMNS, clusters.slice(0, MAX_ROWS).map(row)),
    notes.filter(Boolean).map((note) => h('p', { class: 'quiet' }, note)),
  );
}

function lossView({ lossyRecoveries: ids, maxLost }, orMore) {
  if (!ids) return `0${orMore}`;
  const amount = maxLost === undefined || orMore ? 'unknown' : `up to ${plural(maxLost, 'transaction')}`;
  return [h('b', { class: 'weak' }, amount), ids.map((id) => [' ', h('a', { href: href('recovery', id) }, id.slice(0, 8))])];
}
