/** One cluster: its servers and its replication tree, live, what is wrong with it, and what a failover would do now. */

import { actionControls, mayCall } from './actions.js';
import { adviceView } from './advice.js';
import { call } from './api.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { absencesOf, all, asWords, capitalised, clusterId, conditionOf, endpointOf, finalAttempts, fleet, get, isReplica, isRoutine, serversOf, serverState, shorten, summary } from './fleet.js';
import { metConditions, problem, story, unmetConditions } from './health.js';
import { recentIncidents } from './incidents.js';
import { consequence } from './plan.js';
import { policyFields } from './policy.js';
import { recoveryLine } from './recoveries.js';
import { roleOf, serverTable } from './servers.js';
import { absenceText, ago, duration, facts, href, longName, mark, plural, prose, span, STATES, unbroken, unknownCluster } from './show.js';
import { timeline } from './timeline.js';
import { layout } from './tree.js';
import { answerTo, update } from './updates.js';

const RECENT = 5;
const MAX_ADVISED = 100;
const MAX_ROUTERS = 3;
const FIGURES_MS = 3_000;
const DRAG_FROM = 6;
const COLOURS = 6;
/** Size of the font, in pixels, for which the picture was drawn. */
const DESIGNED_AT = 15;

const unfolded = new Set();
/** The replica that is being dragged: `{name, x, y, dx, dy, over}`. */
let drag = null;

export function clusterView(name, serverName) {
  const id = clusterId(name);
  if (!id) return unknownCluster(name);
  const cluster = summary(id);
  const servers = new Map(serversOf(id).map((each) => [each, get('server', each)]));
  const selected = serverName && servers.has(endpointOf(serverName)) ? endpointOf(serverName) : undefined;
  const { routers, transactionsBehind } = currentFigures(id);
  const recoveries = finalAttempts(all('recovery').filter(([, each]) => each.cluster === id)).filter(([, each]) => !isRoutine(each));
  return [
    h(
      'div',
      { class: 'toolbar' },
      h('h1', null, mark(cluster.state, ''), ' ', shorten(cluster.alias), h('span', { class: 'verdict' }, STATES[cluster.state])),
      h('p', { class: 'quiet' }, [subtitle(cluster, id), ...(cluster.health?.labels ?? [])].join(' · ')),
      h(
        'div',
        { class: 'actions' },
        h('a', { class: 'button', href: href('preflight', id) }, 'Preflight'),
        actionControls({ cluster: id }, cluster.alias),
      ),
    ),
    serverName && !selected && servers.size > 0 && h('p', { class: 'notice' }, `${cluster.alias} has no server ${serverName}.`),
    cluster.running && h('a', { class: 'notice working', href: href('recovery', cluster.running) }, h('b', null, cluster.remark), ' is running. ', h('span', { class: 'go' }, 'Watch the steps')),
    promotionNotice(cluster.health),
    h('section', { class: 'problems', 'aria-label': 'State' }, problems(cluster)),
    h(
      'div',
      { class: selected ? 'with-panel' : '' },
      h('div', { class: 'main' }, serverTable(id, cluster, servers, transactionsBehind), tree(id, servers, cluster, selected, routersOf(id, routers)), timeline(id, cluster.primary, recoveries), h('div', { class: 'beside' }, rehearsal(cluster), verifications(cluster.health), agents(cluster.health), recentIncidents(id), past(recoveries), h('section', null, conditions(cluster.health), findings(id, servers)))),
      selected && panel(id, selected, servers),
    ),
  ];
}

/** Return the routers, and the figures that change too often for the feed. */
function currentFigures(id) {
  const ask = () => call('HealthService/GetHealth', { cluster: id, view: 'HEALTH_VIEW_BASIC', with_routers: true, with_transactions_behind: true });
  return answerTo(`figures ${id}`, Math.floor(Date.now() / FIGURES_MS), ask).value ?? {};
}

function subtitle(cluster, id) {
  const primary = get('primary', id);
  const since = primary?.epoch > 1 ? `, promoted ${ago(primary.since)}` : '';
  return `${shorten(cluster.primary) ?? 'No primary'}${since} · ${plural(cluster.liveReplicas, 'replica')}${cluster.down ? `, ${cluster.down} down` : ''}${durability(id)}`;
}

/** Return the durability that the policy demands. If it is not in force, the summary of the cluster states that. */
function durability(id) {
  const policy = answerTo(`policy ${id}`, `${fleet.registryRevision} ${Math.floor(Date.now() / 5_000)}`, () => call('RecoveryService/GetPolicy', { cluster: id })).value?.effective;
  if (!policy) return '';
  const { durability: level = 'not managed', 'degrade after': degradeAfter } = Object.fromEntries(policyFields(policy));
  return ` · durability: ${level}${duration(policy.degradeAfter) ? `, degrades after ${degradeAfter}` : ''}`;
}

/** Return the last promotion, for a day. A recent one is the first thing that a reader needs to know. */
function promotionNotice(health) {
  const { story: { earlier, nothingLost } = {}, lastPromotion: promotion } = health ?? {};
  if (!earlier) return null;
  const id = promotion?.recoveryId;
  return h(
    'div',
    { class: nothingLost ? 'notice promotion' : 'notice promotion lossy' },
    h('p', null, h('b', null, prose(capitalised(earlier))), id && [' ', h('a', { href: href('recovery', id) }, 'See the steps')]),
    get('recovery', id) && actionControls({ recovery_id: id }, 'the last promotion'),
  );
}

function problems({ health, state }) {
  if (!health) return problem({ state: 'unknown', title: 'Health is unknown', evidence: fleet.verdict.conditions ? 'there is no verdict on this cluster yet' : fleet.verdict.summary });
  return story(health.story ?? {}, state);
}

const conditions = (health) => health && h('details', { key: 'conditions' }, h('summary', null, 'Conditions and their evidence'), unmetConditions(health, (advice) => prose(advice?.text)), metConditions(health));

const ORDER = ['critical', 'warning', 'info'];

/** Return the advice of recovery for findings, in their order, once it has arrived. Analysis advises only work by hand. */
function adviceFor(id, rows) {
  if (rows.length === 0) return null;
  const asked = rows.slice(0, MAX_ADVISED).map(({ name, kind, channel, advice }) => ({ cluster_id: id, instance: name, kind: `FINDING_KIND_${kind.toUpperCase()}`, channel, advice }));
  const subject = JSON.stringify(asked);
  const ask = async () => ({ subject, ...(await call('HealthService/Advise', { findings: asked })) });
  const { value } = answerTo(`advice ${id}`, subject + Math.floor(Date.now() / 5_000), ask);
  return value?.subject === subject ? value.advice : null;
}

/** Return all findings: a condition names only its most urgent cause. */
function findings(id, servers) {
  const rows = [...servers.keys()].flatMap((name) => (get('findings', name) ?? []).map((finding) => ({ ...finding, name })));
  rows.sort((first, second) => ORDER.indexOf(first.severity) - ORDER.indexOf(second.severity));
  const advised = adviceFor(id, rows);
  const entry = ({ name, kind, severity, quiet, since, text, advice }, index) =>
    problem({ state: quiet || !STATES[severity] ? 'unknown' : severity, title: shorten(name), code: kind.replaceAll('_', '-'), since, evidence: text, advice: adviceView(advised?.[index] ?? advice) });
  return rows.length > 0 && h('details', { key: 'findings', class: 'findings' }, h('summary', null, `All findings and advice: ${rows.length}`), rows.map(entry));
}

function tree(id, servers, cluster, selected, routers) {
  const kindOf = (name) => (name === selected || drag ? '' : serverState(name) === 'good' ? 'good' : details(name));
  const room = document.querySelector('.main')?.clientWidth || Math.max(0, Math.min(innerWidth - 32, 1_200));
  const scale = parseFloat(getComputedStyle(document.documentElement).fontSize) / DESIGNED_AT;
  const picture = layout(servers, cluster.primary, [...routers.keys()], room, scale, kindOf, unfolded);
  const colours = dataCenters(servers);
  return h(
    'section',
    { class: 'tree', 'aria-label': 'Replication tree' },
    h(
      'div',
      { class: picture.isOutline ? 'picture outline' : 'picture', style: { width: `${picture.width}px`, height: `${picture.height}px` } },
      h(
        'svg',
        { class: 'edges', width: picture.width, height: picture.height, viewBox: `0 0 ${picture.width / scale} ${picture.height / scale}`, 'aria-hidden': true },
        picture.edges.map((edge) => h('path', { key: edge.key, d: edge.path, class: edgeClass(edge, servers) })),
      ),
      h(
        'ul',
        null,
        picture.routers.map((node) => routerCard(node, routers.get(node.name))),
        picture.nodes.map((node) => (node.folded ? foldedCard(node) : card(id, node, servers, cluster, serverState(node.name), colours, selected))),
      ),
    ),
    colours.size > 1 && h('p', { class: 'legend' }, [...colours].map(([name, colour]) => h('span', { key: name, class: `dc dc${colour}` }, name))),
  );
}

/** Return the routers of a cluster by name, those with a problem first. The last entry may stand for many. */
function routersOf(id, listed = []) {
  const routers = listed.filter(({ clusterIds }) => clusterIds?.includes(id)).sort((first, second) => Boolean(second.problem) - Boolean(first.problem));
  if (routers.length > MAX_ROUTERS) {
    const rest = routers.splice(MAX_ROUTERS - 1);
    routers.push({ name: `${rest.length} more routers`, problem: rest[0].problem });
  }
  return new Map(routers.map((router) => [router.name, router]));
}

const routerCard = (node, { name, kind, problem: text }) =>
  h(
    'li',
    { key: `router ${name}`, class: text ? 'card router warning' : 'card router', style: place(node) },
    h('a', { href: href('group') }, mark(text ? 'warning' : 'good'), h('b', null, longName(name)), h('span', { class: 'role' }, kind), h('span', { class: 'details', title: text }, text ?? 'routes to the primary')),
  );

function edgeClass(edge, servers) {
  const replica = servers.get(edge.name);
  return [edge.isExtra && 'extra', (replica?.down || replica?.sources?.[0]?.stopped) && 'stopped'].filter(Boolean).join(' ') || 'flows';
}

/** Return a colour for each data centre of a cluster, always the same one. */
function dataCenters(servers) {
  const names = [...new Set([...servers.values()].map((each) => each.dataCenter).filter(Boolean))].sort();
  return new Map(names.map((name, index) => [name, index % COLOURS]));
}

function foldedCard(node) {
  const [first] = node.folded;
  const state = serverState(first);
  const text = state === 'good' ? 'no findings' : details(first);
  return h(
    'li',
    { key: node.name, class: 'card folded', style: place(node) },
    h('button', { type: 'button', 'aria-expanded': String(node.isOpen), onclick: () => unfold(node.of) }, mark(state, ''), h('b', null, node.isOpen ? 'Show fewer' : `${node.folded.length} replicas`), h('span', { class: 'quiet' }, text)),
  );
}

function unfold(name) {
  if (!unfolded.delete(name)) unfolded.add(name);
  update();
}

const place = (node) => ({ transform: `translate(${node.x}px, ${node.y}px)`, width: `${node.width}px` });

function card(id, node, servers, cluster, state, colours, selected) {
  const { name } = node;
  const server = servers.get(name);
  const text = [server.alias, details(name)].filter(Boolean).join(' · ');
  const isDragged = drag?.name === name && drag.moves;
  const isForbidden = drag?.moves && !isDragged && isBelow(name, drag.name, servers);
  const classes = ['card', state, name === cluster.primary && 'is-primary', name === selected && 'selected', isDragged && 'dragged', isForbidden && 'forbidden', drag?.over === name && !isForbidden && 'target'];
  const style = isDragged ? { ...place(node), transform: `translate(${node.x + drag.dx}px, ${node.y + drag.dy}px)` } : place(node);
  return h(
    'li',
    { key: name, class: classes.filter(Boolean).join(' '), style, 'data-server': name },
    h(
      'a',
      { href: href('cluster', id, ...(name === selected ? [] : [name])), draggable: 'false', 'aria-current': name === selected && 'true', onpointerdown: (event) => grab(event, name, server), onclick: afterDrag },
      server.dataCenter && h('i', { class: `dc dc${colours.get(server.dataCenter)}`, title: server.dataCenter }),
      mark(state, state === 'good' ? 'no findings' : undefined),
      h('b', null, longName(name)),
      h('span', { class: 'role' }, roleOf(name, server, cluster)),
      h('span', { class: 'details', title: text }, text),
      server.sources?.map((source) => h('span', { key: source.at, class: 'unseen' }, `replicates from ${source.at}`)),
    ),
  );
}

function details(name) {
  const server = get('server', name);
  const [absence] = absencesOf(name);
  if (absence) return [`${absence.kind}: ${absence.reason || absence.by}`, server.down].filter(Boolean).join(' · ');
  if (server.down) return server.down;
  const [source] = server.sources ?? [];
  if (source?.stopped) return source.io === 'on' ? 'SQL thread stopped' : source.stopped;
  return [
    server.version?.replace(/-.*/, ''),
    source && (source.lag === undefined ? 'lag unknown' : source.excessLag ? `${span(source.lag * 1_000)} behind` : 'up to date'),
    source?.delay && `delayed ${span(source.delay * 1_000)}`,
    server.semiSync?.source ? semiSyncOfSource(server.semiSync) : source && server.semiSync?.replica && 'acknowledges',
    source?.positions && 'no GTID',
    server.rule && `promotion: ${server.rule.replace('_', ' ')}`,
  ]
    .filter(Boolean)
    .join(' · ');
}

const semiSyncOfSource = ({ works, has, needs }) => (!works ? 'semi-sync lost' : has < needs ? `semi-sync with ${has} of ${plural(needs, 'replica')}` : 'semi-sync');

/** Return whether a server is the other one or replicates from it, directly or not. */
function isBelow(name, other, servers) {
  const seen = new Set();
  for (let each = name; each && !seen.has(each); each = servers.get(each)?.sources?.[0]?.at) {
    if (each === other) return true;
    seen.add(each);
  }
  return false;
}

const move = (instance, source) => ({ method: 'TopologyService/Relocate', body: JSON.stringify({ instance, source }) });

/** Begin to drag a replica onto its new source. Fingers scroll: they have the menu of the server. */
function grab(event, name, server) {
  if (event.button !== 0 || event.pointerType === 'touch' || !isReplica(server) || !mayCall(move(name))) return;
  const from = { x: event.pageX, y: event.pageY };
  drag = { name, dx: 0, dy: 0, moves: false, over: null };
  const follow = (now) => {
    drag.dx = now.pageX - from.x;
    drag.dy = now.pageY - from.y;
    drag.moves ||= Math.hypot(drag.dx, drag.dy) > DRAG_FROM;
    const below = document.elementsFromPoint(now.clientX, now.clientY).map((each) => each.closest('[data-server]')?.dataset.server);
    drag.over = below.find((each) => each && each !== name) ?? null;
    update();
  };
  const end = (last) => {
    const { over, moves } = drag;
    ending.abort();
    // The click that follows must not open the server.
    setTimeout(() => {
      drag = null;
      update();
    });
    if (last.type === 'pointerup' && moves && over && over !== server.sources[0].at) openDialog({ label: 'Move', title: `Move ${name} below ${over}`, request: move(name, over) });
  };
  const ending = new AbortController();
  addEventListener('pointermove', follow, { signal: ending.signal });
  addEventListener('pointerup', end, { signal: ending.signal });
  addEventListener('pointercancel', end, { signal: ending.signal });
  addEventListener('keydown', (key) => key.key === 'Escape' && end(key), { signal: ending.signal });
}

function afterDrag(event) {
  if (drag?.moves) event.preventDefault();
}

/** Ask again when the tree has another form, and every minute. */
const version = (servers) =>
  [...servers].map(([name, each]) => [name, each.down, each.readOnly, each.sources?.[0]?.at]).join() + Math.floor(Date.now() / 60_000);

/** Return the result of the last dry run of a failover. It is the only statement of this page about the loss. */
function rehearsal({ health, primary, running, loss: outlook }) {
  if (!primary || running) return null;
  const { successor, loss, proof, isLossless } = health?.rehearsal ?? {};
  const showPlan = () => openDialog({ title: `Plan of a failover of ${primary}`, request: { method: 'RecoveryService/Plan', body: JSON.stringify({ instance: primary }) } });
  const isReady = conditionOf(health, 'failover_ready').status === 'true';
  return h(
    'section',
    { class: 'if-died' },
    h('h2', null, `A failover now ${outlook.word}`),
    successor && h('p', null, isReady ? 'If the primary died, ' : 'Once it is ready, ', h('b', null, unbroken(shorten(successor))), ' would take over.'),
    loss && consequence(isLossless ? 'good' : 'warning', `Possible loss: ${loss}`, capitalised(proof)),
    lastPromotion(health),
    h('button', { type: 'button', onclick: showPlan }, 'Show the plan …'),
  );
}

const VERIFIED = { STATE_EQUAL: 'equal', STATE_DIFFERENT: 'different', STATE_INCOMPLETE: 'not fully compared' };

/** Return the last comparison of each replica's rows with the primary. */
function verifications(health) {
  const entry = ({ replica, state, tables, endTime, problem, results = [] }) => {
    const result = endTime ? `${VERIFIED[state]}${tables ? ` in ${tables.join(', ')}` : ''}, ${ago(Date.parse(endTime))}` : 'being compared';
    const details = [problem, ...results.map(({ table, reason }) => `${table}: ${reason}`)].filter(Boolean).join('; ');
    return h('p', { key: replica }, h('b', null, shorten(replica)), `: ${result}${details && ` (${details})`}`);
  };
  return health?.verifications && h('section', { key: 'verifications' }, h('h2', null, 'Verified rows'), health.verifications.map(entry));
}

/** Return the last real promotion with its outage, unless the story has it, and the drill. */
function lastPromotion(health) {
  const { lastPromotion: last, drill } = health ?? {};
  const when = (time) => new Date(time).toLocaleString();
  const sentences = [
    last && !health.story?.earlier && `The last promotion was ${ago(Date.parse(last.publishTime))}${last.outageText ? `, with ${last.outageText} without writes` : ''}.`,
    drill?.problem && `The drill of ${when(drill.lastTime)}: ${drill.problem}.`,
    drill?.nextTime && `The next drill is on ${when(drill.nextTime)}.`,
  ].filter(Boolean);
  return sentences.length ? h('p', null, sentences.join(' ')) : null;
}

/** Return the servers whose hosts have an agent, and what that changes for a failover. */
function agents(health) {
  if (!health?.agents) return null;
  const facts = ({ silent, running, gateClosed, stalled, virtualIps, problems }) =>
    silent
      ? ['its agent does not respond']
      : [
          running ? 'running' : 'not running',
          ...Object.keys(virtualIps ?? {}).filter((address) => virtualIps[address]).map((address) => `has ${address}`),
          stalled && 'waits for its disk',
          gateClosed && 'port closed',
          ...(problems ?? []),
        ];
  return h(
    'section',
    { class: 'agents' },
    h('h2', null, 'Agents'),
    h('p', null, `${health.agentsSummary ?? ''}.`.replace(/^while /, 'While ')),
    Object.entries(health.agents).map(([name, report]) => h('p', null, h('b', null, shorten(name)), `: ${facts(report).filter(Boolean).join(', ')}`)),
  );
}

const past = (recoveries) =>
  recoveries.length > 0 && h('section', { class: 'past' }, h('h2', null, 'Recoveries'), h('ul', { class: 'line' }, recoveries.slice(0, RECENT).map((each) => recoveryLine(each, true))));

function panel(id, name, servers) {
  const age = Math.floor(Date.now() / 5_000);
  const { value } = answerTo(`server ${name}`, `${age} ${version(servers)}`, () => call('DiscoveryService/GetInstance', { instance: name }));
  const events = answerTo(`history ${name}`, version(servers), () => call('DiscoveryService/ListHistory', { instance: name, page_size: 10 })).value?.events;
  return h(
    'aside',
    { class: 'panel', 'aria-label': name },
    h('a', { class: 'close', href: href('cluster', id), 'aria-label': 'Close' }, '×'),
    h('h2', null, name),
    h('div', { class: 'menu' }, actionControls({ instance: name }, name)),
    facts(...absencesOf(name).map((absence) => [capitalised(absence.kind), h('span', { class: 'typed' }, absenceText(absence))])),
    value?.instance && factsOf(value.instance, Boolean(servers.get(name).down)),
    events?.length > 0 && [
      h('h3', null, 'History'),
      h('ul', { class: 'history' }, events.map((each, index) => h('li', { key: index }, h('time', null, ago(Date.parse(each.eventTime))), ' ', each.text || asWords(each.kind.replace('HISTORY_KIND_', '').toLowerCase())))),
    ],
  );
}

/** Return what was last read of a server. Of one that is down, nothing that is only true while it runs. */
function factsOf(instance, isDown) {
  const { settings = {}, semiSync = {}, reading = {}, channels = [] } = instance;
  const whileRunning = (...rows) => (isDown ? [] : rows);
  return facts(
    ['Version', [instance.version, instance.versionComment].filter(Boolean).join(' · ')],
    ['Data centre', [instance.dataCenter, instance.region, instance.environment].filter(Boolean).join(' · ')],
    ['Last read', reading.lastSeenTime && ago(Date.parse(reading.lastSeenTime))],
    ['Problem', reading.error],
    ...whileRunning(['Running for', instance.uptime && span(duration(instance.uptime))], ['Read-only', instance.superReadOnly ? 'for every account' : instance.readOnly ? 'yes' : 'no']),
    ...channels.flatMap((channel) => [
      ['Source', channel.source],
      ...whileRunning(
        ['Receiver, applier', [channel.ioState, channel.sqlState].map((each) => (each ?? 'unknown').replace('THREAD_STATE_', '').toLowerCase()).join(', ')],
        ['Lag', channel.knownLag ? span(duration(channel.knownLag)) : 'unknown'],
      ),
      ['Error', channel.ioError || channel.sqlError],
    ]),
    ...whileRunning(['Semi-sync', semiSync.sourceEnabled && `waits for ${semiSync.waitForReplicaCount ?? '?'} of ${semiSync.clients ?? '?'} replicas`], ['Connections', instance.connectionCount]),
    ['Executed', instance.executedGtidSet && h('code', null, instance.executedGtidSet)],
    ['Errant', instance.errantGtidSet && h('code', null, instance.errantGtidSet)],
    ['Binary log', [settings.binlogRowImage && `${instance.binlogFormat}, ${settings.binlogRowImage}`, instance.binlogPosition?.file].filter(Boolean).join(' · ')],
    ['Tags', instance.tags?.map((tag) => (tag.value ? `${tag.name}=${tag.value}` : tag.name)).join(', ')],
    ['Server UUID', h('code', null, instance.serverUuid)],
  );
}
