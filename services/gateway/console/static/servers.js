/** The table of a cluster's servers: the figures that a DBA would otherwise read from each of them. */

import { h } from './dom.js';
import { absencesOf, isReplica, serverState, shorten, WORST_FIRST } from './fleet.js';
import { absenceText, href, mark, plural, prose, span, table } from './show.js';
import { update } from './updates.js';

const MAX_ROWS = 12;
const LOW_DISK_PERCENT = 10;
const NONE = '–';

const expanded = new Set();

/** Return the table: the primary first, then the servers with problems. `servers` and `transactionsBehind` are by endpoint. */
export function serverTable(id, cluster, servers, transactionsBehind = {}) {
  const rank = (name) => (name === cluster.primary ? -2 : WORST_FIRST.indexOf(serverState(name)));
  const names = [...servers.keys()].sort((first, second) => rank(first) - rank(second));
  const shown = expanded.has(id) ? names : names.slice(0, MAX_ROWS);
  const agents = cluster.health?.agents;
  const row = (name) => {
    const server = servers.get(name);
    return [
      [mark(serverState(name)), ' ', h('a', { href: href('cluster', id, name) }, shorten(name)), server.alias && h('span', { class: 'quiet' }, ` ${server.alias}`)],
      roleOf(name, server, cluster) || 'replica',
      threads(server),
      lag(server),
      name in transactionsBehind ? Number(transactionsBehind[name]).toLocaleString('en') : NONE,
      semiSync(server),
      ...(agents ? [freeDisk(agents[name])] : []),
      readiness(cluster.health?.replicas?.[name], absencesOf(name)),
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

function readiness(verdict, absences) {
  if (absences.length) return absences.map((absence) => [weak(absence.kind === 'downtime' ? 'in downtime' : absence.kind), h('p', { class: 'typed' }, absenceText(absence))]);
  if (!verdict) return NONE;
  const grade = verdict.grade === 'ready' ? verdict.grade : weak(verdict.grade);
  return verdict.reasons ? unfolding(grade, verdict.reasons) : grade;
}
