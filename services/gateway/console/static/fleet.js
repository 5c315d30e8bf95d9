/** What the feed has reported about the fleet. The state of a cluster is the verdict of recovery, or unknown. */

export const fleet = {
  caller: null,
  /** Addresses of the other gateways. */
  peers: [],
  /** URL of a trace, with `{trace_id}`. */
  trace_url: '',
  /** The methods that change something, by full name: `{fields, isAllowed}`. */
  methods: {},
  group: {},
  /** Changes with every policy and setting. */
  registryRevision: 0,
  verdict: { state: 'unknown' },
  starting: null,
  /** The report on the last 30 days. */
  report: null,
  /** By kind: `server`, `cluster`, `findings`, `primary`, `health`, `recovery`, `blocker`, `silent`; `running` has the open recoveries again. */
  values: new Map(),
};

const members = new Map();
const summaries = new Map();
const domains = new Map();
/** The cluster of a server on each host: a story names servers without their ports. */
const clusterOfHost = new Map();
let sorted = null;

const kind = (name) => {
  if (!fleet.values.has(name)) fleet.values.set(name, new Map());
  return fleet.values.get(name);
};

/** Return a value, such as `get('server', 'db1:3306')`. */
export const get = (name, key) => kind(name).get(key);

/** Return all values of a kind with their keys. */
export const all = (name) => [...kind(name)];

/** Take one line of the feed; return whether it changed something. */
export function take(line) {
  const entries = Object.entries(line);
  for (const [key, value] of entries) {
    const slash = key.indexOf('/');
    if (key === 'reset') reset();
    else if (slash < 0) fleet[key] = value;
    else put(key.slice(0, slash), key.slice(slash + 1), value);
  }
  if (entries.length) sorted = null;
  return entries.length > 0;
}

/** Discard all verdicts: they are valid only while the feed confirms them. */
export function withdrawVerdict(reason) {
  fleet.verdict = { state: 'unknown', summary: reason };
  kind('health').clear();
  summaries.clear();
  sorted = null;
}

function reset() {
  withdrawVerdict();
  fleet.values.clear();
  members.clear();
  domains.clear();
  clusterOfHost.clear();
  fleet.starting = null;
}

function put(name, key, value) {
  const values = kind(name);
  const before = values.get(key);
  if (value === null) values.delete(key);
  else values.set(key, value);
  if (name === 'recovery') put('running', key, value?.state === 'running' ? value : null);
  if (name === 'server' && before?.cluster !== value?.cluster) {
    domains.clear();
    members.get(before?.cluster)?.delete(key);
    if (value) {
      if (!members.has(value.cluster)) members.set(value.cluster, new Set());
      members.get(value.cluster).add(key);
      clusterOfHost.set(hostOf(key), value.cluster);
    }
  }
  if (['cluster', 'primary', 'health'].includes(name)) summaries.delete(key);
  else if (name === 'server') [before, value].forEach((each) => summaries.delete(each?.cluster));
  else if (name === 'findings') [before, value].flat().forEach((each) => summaries.delete(each?.cluster));
  else if (name === 'recovery' || name === 'blocker') summaries.delete((value ?? before)?.cluster);
}

/** Return the endpoints of a cluster's servers, sorted. */
export const serversOf = (id) => [...(members.get(id) ?? [])].sort(byName);

export const byName = new Intl.Collator('en', { numeric: true }).compare;

/** Return the id of a cluster by its id, its alias or a member. */
export function clusterId(name) {
  if (get('cluster', name) || get('health', name)) return name;
  if (!name) return undefined;
  const named = all('health').find(([, health]) => health.name === name) ?? all('cluster').find(([, cluster]) => cluster.alias === name);
  return named?.[0] ?? get('server', endpointOf(name))?.cluster;
}

/** Return a server as it is listed: host names ignore case, and the port 3306 may be left out. */
export const endpointOf = (name) => (get('server', name) ? name : name.toLowerCase() + (/:\d+$/.test(name) ? '' : ':3306'));

/** Return why a server is out of service, as `{kind, by, reason, until}`: it is drained, or in downtime. */
export function absencesOf(name) {
  const server = get('server', name);
  const drain = get('health', server?.cluster)?.drained?.[name];
  return [drain, server?.downtime && { kind: 'downtime', ...server.downtime }].filter(Boolean);
}

const hostOf = (endpoint) => endpoint.replace(/:\d+$/, '');

/** Return the domain that all host names of a cluster end with, such as `.example.net`; addresses have none. */
function commonDomain(id) {
  if (!domains.has(id)) {
    const hosts = serversOf(id).map(hostOf).filter((host) => /\.[a-z][\w-]*$/i.test(host));
    const labels = hosts[0]?.split('.') ?? [];
    const suffixes = labels.slice(1).map((_, index) => `.${labels.slice(index + 1).join('.')}`);
    domains.set(id, suffixes.find((suffix) => hosts.every((host) => host.endsWith(suffix))) ?? '');
  }
  return domains.get(id);
}

/** Return a text whose endpoints and hosts lack the common domain of their cluster. */
export const shorten = (text) =>
  text?.replace(/([\w.-]{0,254}\w)(:\d+)?/g, (name, host, port = '') => {
    const domain = commonDomain(port ? get('server', name)?.cluster : clusterOfHost.get(host));
    return domain && host.endsWith(domain) ? host.slice(0, -domain.length) + port : name;
  });

export const isReplica = (server) => Boolean(server?.sources?.length);

/** Return the state of a server: what its shape and colour show. */
export function serverState(name) {
  const [server, findings = []] = [get('server', name), get('findings', name)];
  if (!server) return 'unknown';
  if (absencesOf(name).length) return 'paused';
  if (server.down) return findings.some((each) => each.severity === 'critical' && !each.quiet) ? 'critical' : 'warning';
  const state = worst(findings);
  if (state !== 'good') return state;
  if (server.sources?.some((source) => source.stopped) || get('health', server.cluster)?.roles?.[name] === 'diverged') return 'warning';
  return server.old || conditionOf(get('health', server.cluster), 'monitored').status === 'unknown' ? 'unknown' : 'good';
}

const worst = (findings) => {
  const loud = findings.filter((each) => !each.quiet);
  return ['critical', 'warning'].find((severity) => loud.some((each) => each.severity === severity)) ?? 'good';
};

export const WORST_FIRST = ['critical', 'warning', 'unknown', 'pending', 'good'];

/** Return the state that shows a verdict. */
export const stateOfVerdict = (verdict) => (verdict?.state === 'healthy' ? 'good' : (WORST_FIRST.find((state) => state === verdict?.state) ?? 'unknown'));

export const conditionOf = (health, type) => health?.conditions?.find((condition) => condition.type === type) ?? { status: 'unknown' };

/** Return whether a cluster matches a word of a search in lower case. `team=pay` does not select the team `payments`. */
export function matchesWord({ health, text }, word) {
  const label = health?.labels?.find((label) => word.startsWith(label.slice(0, label.indexOf('=') + 1)));
  return label ? `${label.toLowerCase()} `.startsWith(word.endsWith('=') ? word : `${word} `) : text.includes(word);
}

/** Return what the fleet's page shows of a cluster. */
export function summary(id) {
  if (!summaries.has(id)) summaries.set(id, summarise(id));
  return summaries.get(id);
}

function summarise(id) {
  const cluster = get('cluster', id) ?? {};
  const names = serversOf(id);
  const servers = names.map((name) => [name, get('server', name)]);
  const health = get('health', id);
  const primary = get('primary', id)?.at ?? cluster.primary;
  const replicas = servers.filter(([name]) => name !== primary);
  const running = all('running').find(([, each]) => each.cluster === id);
  const accepted = health?.conditions?.find((condition) => condition.accepted)?.accepted;
  return {
    id,
    alias: health?.name || cluster.alias || id,
    primary,
    health,
    state: stateOfVerdict(health),
    running: running?.[0],
    remark: running ? sentence(running[1]) : health?.cause || accepted ? capitalised([health.story?.now, health.story?.why?.[0]].join(' ').trim()) : undefined,
    liveReplicas: replicas.filter(([, server]) => !server.down && (isReplica(server) || server.groupRole)).length,
    down: replicas.filter(([, server]) => server.down).length,
    replicas: replicas.map(([name]) => serverState(name)),
    lag: lagOf(replicas.filter(([name]) => !absencesOf(name).length).map(([, server]) => server)),
    loss: outlook(health),
    text: [cluster.alias, cluster.domain, id, ...(health?.labels ?? []), ...servers.flatMap(([name, each]) => words(name, each))].join(' ').toLowerCase(),
  };
}

const words = (name, server) =>
  [name, server.alias, server.version, server.dataCenter, server.environment, server.tags, server.pools].flat();

/** Return the largest lag in seconds beyond a configured delay; null = one of them is not known. */
function lagOf(replicas) {
  const lags = replicas.filter((each) => !each.down).flatMap((each) => each.sources ?? []);
  if (lags.some((source) => source.lag === undefined)) return null;
  return Math.max(0, ...lags.map((source) => source.excessLag ?? 0));
}

const NOT_READY = { 'anti-flapping': 'is on hold', 'recovery-blocked': 'is blocked', 'failover-refused': 'is not possible' };

/** Return what a failover would do now, as the end of a sentence. */
function outlook(health) {
  const ready = conditionOf(health, 'failover_ready');
  if (ready.status === 'false') return { word: NOT_READY[ready.reason] ?? `is not ready: ${ready.reason?.replaceAll('-', ' ')}`, good: Boolean(ready.accepted) };
  if (ready.status !== 'true') return { word: 'is not known to work', good: false };
  if (!health.rehearsal) return { word: 'has had no dry run', good: true };
  const { isLossless } = health.rehearsal;
  return { word: isLossless ? 'loses nothing' : 'can lose data', good: isLossless };
}

/** Return all clusters, those that need attention first. */
export function clusters() {
  sorted ??= [...new Set([...kind('cluster').keys(), ...kind('health').keys()])]
    .map(summary)
    .sort((one, other) => WORST_FIRST.indexOf(one.state) - WORST_FIRST.indexOf(other.state) || byName(one.alias, other.alias));
  return sorted;
}

export const capitalised = (text = '') => text.charAt(0).toUpperCase() + text.slice(1);

export const asWords = (name) => capitalised(String(name ?? '').replaceAll('_', ' '));

/** Return whether a recovery has only kept settings as the policy wants them, which follows most other ones. */
export const isRoutine = ({ kind, state, by }) => kind === 'reconcile' && state === 'succeeded' && by === 'automatic';

const RETRY_GAP_MS = 10 * 60_000;

/**
 * Return entries `[id, recovery]`, newest first. Failed attempts that were repeated are left out, and the last attempt
 * has their number as `attempts`.
 */
export function finalAttempts(recoveries) {
  const entries = [];
  const latest = new Map();
  for (const [id, recovery] of recoveries.toSorted(([, first], [, second]) => second.start - first.start)) {
    const subject = [recovery.cluster, recovery.kind, recovery.change, recovery.failed, recovery.by].join();
    const later = latest.get(subject);
    if (later && recovery.state === 'failed' && later.firstStart - recovery.end < RETRY_GAP_MS) {
      later.attempts += 1;
      later.firstStart = recovery.start;
      continue;
    }
    latest.set(subject, { ...recovery, attempts: 1, firstStart: recovery.start });
    entries.push([id, latest.get(subject)]);
  }
  return entries;
}

/** Return the summary of a recovery as a title: `Failover: db1 → db2`. */
export const sentence = ({ summary = '' }) => capitalised(shorten(summary)).replace(/^(\w+) (\S+) -> /, '$1: $2 → ');
