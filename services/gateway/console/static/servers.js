/** The table of a cluster's servers: the figures that a DBA would otherwise read from each of them. */

import { call } from './api.js';
import { h } from './dom.js';
import { get, isReplica, serverState, shorten, WORST_FIRST } from './fleet.js';
import { href, mark, plural, prose, span, table } from './show.js';
import { answerTo, update } from './updates.js';

const MAX_ROWS = 12;
const REFRESH_MS = 3_000;
const LOW_DISK_PERCENT = 10;
const NONE = '–';

const expanded = new Set();

/** Return the table: the primary first, then the servers with problems. `servers` are by endpoint. */
export function serverTable(id, cluster, servers) {
  const readings = answerTo(`readings ${id}`, Math.floor(Date.now() / REFRESH_MS), () => call('DiscoveryService/GetTopology', { cluster: id })).value?.snapshot?.instances ?? [];
  const readingOf = (name) => readings.find(({ endpoint }) => endpoint === name);
  const stateOf = (name) => serverState(servers.get(name), get('findings', name));
  const rank = (name) => (name === cluster.primary ? -2 : WORST_FIRST.indexOf(stateOf(name)));
  const names = [...servers.keys()].sort((first, second) => rank(first) - rank(second));
  const shown = expanded.has(id) ? names : names.slice(0, MAX_ROWS);
  const agents = cluster.health?.agents;
  const row = (name) => {
    const server = servers.get(name);
    const isPrimary = name === cluster.primary;
    return [
      [mark(stateOf(name)), ' ', h('a', { href: href('cluster', id, name) }, shorten(server.alias || name))],
      roleOf(name, server, cluster) || 'replica',
      threads(server),
      lag(server),
      isPrimary ? NONE : (transactionsBehind(server, readingOf(name), readingOf(cluster.primary))?.toLocaleString('en') ?? NONE),
      semiSync(server),
      ...(agents ? [freeDisk(agents[name])] : []),
      readiness(cluster.health?.replicas?.[name]),
    ];
  };
  const expand = () => {
    expanded.add(id);
    update();
  };
  return h(
    'section',
    { class: 'servers' },
    table('Servers', ['Server', 'Role', 'Replication', 'Lag', 'Transactions behind', 'Semi-sync', ...(agents ? ['Disk free'] : []), 'Readiness'], shown.map(row)),
    shown.length < names.length && h('button', { type: 'button', class: 'chip', onclick: expand }, `Show all ${names.length} servers`),
  );
}

/** Return the role of a server; empty for an ordinary replica. */
export function roleOf(name, server, cluster) {
  if (name === cluster.primary) return server.readOnly ? 'primary, read-only' : 'primary';
  if (server.readOnly === false && !server.down) return 'writable';
  return server.groupRole ?? cluster.health?.roles?.[name] ?? (isReplica(server) ? '' : 'no source');
}

const weak = (text) => h('span', { class: 'weak' }, text);
const unfolding = (summary, text) => h('details', null, h('summary', null, summary), h('p', null, prose(text)));

function threads(server) {
  if (server.down) return unfolding(weak('no response'), server.down);
  const stopped = server.sources?.find((source) => source.stopped);
  if (!stopped) return isReplica(server) ? 'IO and SQL run' : NONE;
  const words = { on: 'runs', off: 'stopped', connecting: 'connecting' };
  return unfolding(weak(`IO ${words[stopped.io] ?? 'unknown'}, SQL ${words[stopped.sql] ?? 'unknown'}`), stopped.stopped);
}

function lag(server) {
  if (server.down || !isReplica(server)) return NONE;
  if (server.sources.some((source) => source.lag === undefined)) return weak('unknown');
  const { lag: seconds, delay } = server.sources.reduce((highest, source) => (source.lag > highest.lag ? source : highest));
  return `${seconds < 10 ? `${seconds} s` : span(1_000 * seconds)}${delay ? ` (delayed ${span(1_000 * delay)})` : ''}`;
}

function semiSync({ down, semiSync: state = {}, sources }) {
  if (down) return NONE;
  if (!state.source) return sources?.length && state.replica ? 'on' : 'off';
  if (!state.works) return weak('lost');
  return (state.has < state.needs ? weak : String)(`${plural(state.has ?? 0, 'replica')}, needs ${state.needs}`);
}

function freeDisk(report) {
  if (!report?.freePercent || report.silent) return NONE;
  const percent = Math.min(...Object.values(report.freePercent));
  return (percent < LOW_DISK_PERCENT ? weak : String)(`${percent} %`);
}

function readiness(verdict) {
  if (!verdict) return NONE;
  const grade = verdict.grade === 'ready' ? verdict.grade : weak(verdict.grade);
  return verdict.reasons ? unfolding(grade, verdict.reasons) : grade;
}

/**
 * Return how many transactions a replica has not applied; undefined if that is not known.
 *
 * Two servers are read at different moments. With 1,000 writes a second and readings 2 s apart, a replica that is up to
 * date would seem 2,000 behind. So a replica that is receiving is compared with what it has received itself.
 */
function transactionsBehind({ down, old, sources: [source] = [] }, replica, primary) {
  const [channel] = replica?.channels ?? [];
  if (!replica?.executedGtidSet || !primary?.executedGtidSet || (channel && !channel.gtidPositioning)) return undefined;
  const isReceiving = !down && !old && channel && source && (!source.stopped || source.io === 'on');
  return countMissing(isReceiving ? (channel.receivedGtidSet ?? '') : primary.executedGtidSet, replica.executedGtidSet);
}

/** Return the number of GTIDs in `wanted` that are not in `executed`. */
function countMissing(wanted, executed) {
  const executedIntervals = Map.groupBy(intervalsOf(executed), ({ origin }) => origin);
  const overlap = (one, other) => Math.max(0, Math.min(one.last, other.last) - Math.max(one.first, other.first) + 1);
  const missingIn = (interval) => (executedIntervals.get(interval.origin) ?? []).reduce((rest, other) => rest - overlap(interval, other), interval.last - interval.first + 1);
  return intervalsOf(wanted).reduce((sum, interval) => sum + missingIn(interval), 0);
}

/** Return the intervals of a GTID set of MySQL (`uuid:1-5:tag:7`), or of a position of MariaDB (`domain-server-sequence`). */
function intervalsOf(gtids) {
  return (gtids.match(/[^,\s]+/g) ?? []).flatMap((part) => {
    const [uuid, ...items] = part.split(':');
    if (!items.length) return [{ origin: part.split('-')[0], first: 1, last: Number(part.split('-')[2]) }];
    let tag = '';
    return items.flatMap((item) => {
      const [first, last = first] = item.split('-').map(Number);
      if (!Number.isNaN(first)) return [{ origin: `${uuid}:${tag}`, first, last }];
      tag = item;
      return [];
    });
  });
}
