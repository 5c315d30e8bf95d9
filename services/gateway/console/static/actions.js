/** Changes: first the plan with every statement, then a confirmation with a reason, then the steps as they happen. */

import { call, stream } from './api.js';
import { h } from './dom.js';
import { asWords, clusterId, fleet, get, sentence, shorten } from './fleet.js';
import { candidates, lossNotice, stepList } from './plan.js';
import { policyEffect } from './policy.js';
import { facts, href, mark, plural, prose } from './show.js';
import { update } from './updates.js';

/** What the dialog shows; null = it is closed. */
let current = null;

const dialog = () => document.getElementById('action');
const operator = () => fleet.caller?.name ?? '';

const clusterOf = (name) => get('server', name)?.cluster;

/** Return a server or a cluster as the scope of a request. */
const scopeOf = (name) => (/:\d+$/.test(name) ? { instance: name } : { cluster: clusterId(name) });

async function begin(action) {
  current = { ...action, phase: action.plan ? 'planning' : 'planned', id: crypto.randomUUID?.() ?? uuid() };
  const mine = current;
  // The dialog may stay open during a failover: its request is only for the primary that the page shows now.
  mine.expected = action.cluster ? { expected_epoch: get('primary', action.cluster)?.epoch ?? 0 } : {};
  dialog().showModal();
  update();
  if (!action.plan) return;
  try {
    mine.planned = await action.plan(mine.expected);
    mine.phase = mine.planned.refusal ? 'refused' : 'planned';
  } catch (error) {
    Object.assign(mine, { phase: 'refused', problem: error.message });
  }
  update();
}

/** Browsers have `randomUUID` only on loopback and with TLS. */
function uuid() {
  const bytes = crypto.getRandomValues(new Uint8Array(16));
  bytes[6] = (bytes[6] & 0x0f) | 0x40;
  bytes[8] = (bytes[8] & 0x3f) | 0x80;
  const text = [...bytes].map((byte) => byte.toString(16).padStart(2, '0')).join('');
  return text.replace(/^(.{8})(.{4})(.{4})(.{4})(.{12})$/, '$1-$2-$3-$4-$5');
}

async function confirm(event) {
  event.preventDefault();
  const mine = current;
  const given = Object.fromEntries(new FormData(event.target));
  mine.phase = 'running';
  update();
  const report = (notes) => {
    mine.notes = notes;
    update();
  };
  mine.watching = new AbortController();
  if (mine.isRecorded) watch(mine, mine.watching.signal);
  try {
    const answer = await mine.run({ request_id: mine.id, reason: given.reason, ...mine.expected }, { fields: given, planned: mine.planned, report });
    if (!mine.isRecorded) mine.phase = 'ended';
    else if (answer.change) finish(mine, answer.change.state, answer.change.error);
  } catch (error) {
    mine.watching.abort();
    Object.assign(mine, { phase: 'failed', problem: error.message });
  }
  update();
}

function finish(action, state, problem) {
  const isGood = /SUCCEEDED$/.test(state);
  Object.assign(action, { phase: isGood ? 'ended' : 'failed', problem: isGood ? '' : problem || asWords(state?.replace('STATE_', '').toLowerCase()) });
}

/** Follow the record of the change, which has the id of the request; it is there a moment after the request. */
async function watch(action, signal) {
  while (!signal.aborted && current === action && ['running', 'ended'].includes(action.phase)) {
    try {
      for await (const { recovery } of stream('RecoveryService/WatchRecovery', { recovery_id: action.id, view: 'RECOVERY_VIEW_FULL' }, signal)) {
        if (!recovery) continue;
        action.record = recovery;
        if (recovery.endTime) finish(action, recovery.state, recovery.error);
        update();
        if (recovery.endTime) return;
      }
    } catch {
      // Not registered yet, or this node has lost its peers; the next attempt tells.
    }
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}

function close() {
  current?.watching?.abort();
  current = null;
  dialog().close();
  update();
}

/** Return the dialog, which is always there and mostly closed. */
export function actionDialog() {
  const closed = (event) => {
    event.preventDefault();
    close();
  };
  return h('dialog', { id: 'action', 'aria-labelledby': 'action-title', oncancel: closed }, current && content(current));
}

/** Only the middle part scrolls, so that the reason and the buttons stay in sight. */
function content(action) {
  const hasStarted = ['running', 'ended', 'failed'].includes(action.phase);
  return [
    h('h2', { id: 'action-title' }, shorten(action.title)),
    h(
      'div',
      { class: 'scrolls', tabindex: 0 },
      hasStarted
        ? progress(action)
        : [
            action.phase === 'refused' && refusal(action),
            lossNotice(action.planned?.loss),
            action.text && h('p', null, action.text),
            action.phase === 'planning' && h('p', { class: 'quiet', role: 'status' }, 'Planning …'),
            action.planned && planView(action.planned),
          ],
    ),
    action.phase === 'planned' && action.run
      ? form(action)
      : h('footer', null, action.record && h('a', { href: href('recovery', action.id), onclick: close }, 'The record'), closeButton()),
  ];
}

const refusal = (action) =>
  h('p', { class: 'notice critical', role: 'alert' }, h('b', null, 'Not possible. '), action.problem || action.planned.reason);

const notesView = (notes) => notes?.map((note) => h('p', { class: 'quiet' }, prose(note)));

function planView(plan) {
  return [
    plan.facts && facts(...plan.facts),
    notesView(plan.notes),
    candidates(plan.candidates ?? []),
    plan.steps?.length ? [h('h3', null, 'What will be done'), stepList(plan.steps)] : null,
  ];
}

const form = (action) =>
  h(
    'form',
    { onsubmit: confirm },
    action.fields,
    !action.hasNoReason && [h('label', { for: 'reason' }, 'Reason, for the record'), h('input', { id: 'reason', name: 'reason', required: true, autocomplete: 'off', maxlength: 500 })],
    h('footer', null, closeButton('Cancel'), h('button', { class: action.isRisky ? 'primary danger' : 'primary' }, action.verb)),
  );

const closeButton = (text = 'Close') => h('button', { type: 'button', onclick: close }, text);

function progress(action) {
  const done = { running: 'Working …', ended: 'Done.', failed: action.problem }[action.phase];
  const state = { running: 'working', ended: 'good', failed: 'critical' }[action.phase];
  return [
    h('p', { class: `result ${state}`, role: 'status' }, mark(state, ''), ' ', done),
    notesView(action.notes),
    lossNotice(action.record?.endTime && action.record.loss),
    stepList(action.record?.steps ?? [], action.record),
  ];
}

function fromRecoveryPlan({ plan }) {
  const { refusal: code, refusalReason, successor, loss, steps, lostReplicas } = plan;
  return {
    refusal: code,
    reason: refusalReason,
    successor,
    steps,
    candidates: plan.candidates,
    loss: !code && loss,
    facts: [
      ['New primary', shorten(successor)],
      ['Will not follow', lostReplicas?.join(', ')],
    ],
  };
}

const fromChange = ({ change }) => ({
  refusal: change.refusal,
  reason: change.refusalReason,
  steps: change.steps,
  notes: [...(change.notes ?? []), ...(change.leftOut ?? []).map((each) => `${each.instance} stays as it is: ${each.reason}`)],
});

const recovery = (method, title, verb, request, more = {}) =>
  begin({
    title,
    verb,
    isRecorded: true,
    cluster: clusterId(request.cluster),
    plan: async (expected) => fromRecoveryPlan(await call(method, { ...request, ...expected, validate_only: true })),
    run: (given, { planned: { successor } }) => call(method, { ...request, ...given, expected_successor: successor, owner: operator() }),
    ...more,
  });

export const switchover = (cluster, alias, successor) =>
  recovery('RecoveryService/StartSwitchover', successor ? `Make ${successor} the primary of ${alias}` : `Switchover of ${alias}`, 'Start the switchover', {
    cluster,
    ...(successor ? { successor } : { choose_successor: true }),
  });

export const failover = (cluster, alias, successor, standby) =>
  recovery('RecoveryService/StartFailover', `Failover of ${alias}`, 'Force the failover', { cluster, successor, standby }, {
    isRisky: true,
    text: 'It ignores downtimes and the failover cooldown. If the primary is healthy, use a switchover: that loses nothing.',
  });

const planFailure = async (name) => fromRecoveryPlan(await call('RecoveryService/Plan', { instance: name }));

export const showPlan = (name) => begin({ title: `Plan of a failover of ${name}`, plan: () => planFailure(name) });

export const recover = (name) =>
  begin({
    title: `Recover ${name}`,
    text: 'Starts the recovery for its finding now.',
    verb: 'Start the recovery',
    cluster: clusterOf(name),
    isRecorded: true,
    isRisky: true,
    // `Plan` assumes that the server is dead; one that responds gets another recovery.
    plan: get('server', name)?.down && (() => planFailure(name)),
    run: ({ request_id, expected_epoch }) => call('RecoveryService/StartRecovery', { request_id, expected_epoch, instance: name, owner: operator() }),
  });

export function acknowledge(which) {
  const record = get('recovery', which.recovery_id);
  return begin({
    title: record ? `Acknowledge: ${sentence(record)}` : 'Acknowledge recoveries',
    text: 'An acknowledged recovery no longer blocks others. A failover that it has blocked starts at once.',
    verb: 'Acknowledge',
    run: ({ reason }) => call('RecoveryService/Acknowledge', { ...which, owner: operator(), reason }),
  });
}

export const rejoin = (name) =>
  begin({
    title: `Let ${name} replicate again`,
    verb: 'Rejoin',
    cluster: clusterOf(name),
    isRecorded: true,
    plan: async () => fromRecoveryPlan(await call('RecoveryService/Plan', { instance: name, kind: 'RECOVERY_KIND_REJOIN' })),
    run: ({ request_id, expected_epoch }) => call('RecoveryService/StartRejoin', { request_id, expected_epoch, instance: name, owner: operator() }),
  });

export const rebuild = (name, fields = {}, givesUp = '') =>
  begin({
    title: `Replace all data of ${name} with a copy`,
    text: givesUp ? `This gives up ${givesUp}. Back the server up first.` : undefined,
    verb: 'Rebuild',
    isRisky: true,
    cluster: clusterOf(name),
    isRecorded: true,
    plan: async () => fromRecoveryPlan(await call('RecoveryService/StartRebuild', { ...fields, instance: name, validate_only: true })),
    run: ({ request_id, expected_epoch }) => call('RecoveryService/StartRebuild', { ...fields, request_id, expected_epoch, instance: name, owner: operator() }),
  });

export const change = (method, title, verb, request, more = {}) =>
  begin({
    title,
    verb,
    isRecorded: true,
    cluster: clusterOf(request.instance),
    plan: async (expected) => fromChange(await call(`TopologyService/${method}`, { ...request, ...expected, validate_only: true })),
    run: (given) => call(`TopologyService/${method}`, { ...request, ...given, owner: operator() }),
    ...more,
  });

export const relocate = (name, target) =>
  change('Relocate', `Move ${name} below ${target}`, 'Move it', { instance: name, source: target });

export const detach = (name) => change('Detach', `Detach ${name} from its source`, 'Detach it', { instance: name });

export const reattach = (name) => change('Reattach', `Attach ${name} to its source again`, 'Attach it', { instance: name });

export const setReadOnly = (name, value) =>
  change('SetReadOnly', `Make ${name} ${value ? 'read-only' : 'writable'}`, value ? 'Make it read-only' : 'Make it writable', { instance: name, read_only: value }, { isRisky: true });

export const startReplication = (name) =>
  change('StartReplication', `Start replication of ${name}`, 'Start it', { instance: name });

export const stopReplication = (name) =>
  change('StopReplication', `Stop replication of ${name}`, 'Stop it', { instance: name });

/** Without a name, the dialog asks for one. */
export const discover = (name) =>
  begin({
    title: `Discover ${name ?? 'a cluster'}`,
    text: `primacy will log in to ${name ?? 'this server'} with its MySQL accounts. Continue only if the server is yours.`,
    verb: 'Discover it',
    isRisky: true,
    hasNoReason: true,
    fields: !name && [h('label', { for: 'server' }, 'Any of its servers'), h('input', { id: 'server', name: 'server', required: true, autocomplete: 'off', placeholder: 'host:3306' })],
    run: async (_, { fields: { server }, report }) => {
      const { found = [], refused = [] } = await call('DiscoveryService/Discover', { instance: name ?? server.trim() });
      report([`Found ${plural(found.length, 'server')}: ${found.join(', ')}.`, ...refused.map(({ endpoint, reason }) => `${endpoint} was not added: ${reason}`)]);
    },
  });

/** Repeat a call of planned work until it is done, or its dialog is closed. Each call waits for some seconds. */
async function untilDone(method, request, report) {
  const [action, effects] = [current, []];
  while (current === action) {
    const { progress = {} } = await call(`PlannedWorkService/${method}`, { ...request, owner: operator() });
    effects.push(...(progress.effects ?? []));
    report(progress.done ? effects : [...effects, `Waiting: ${progress.waitsFor ?? 'the next step'}`, 'Keep this dialog open. If you close it, start the action again to continue.']);
    if (progress.done) return;
  }
}

export const drain = (name) =>
  begin({
    title: `Drain ${name}`,
    text: 'Takes the server out of service, so that it can be stopped.',
    verb: 'Drain it',
    plan: async () => ({ notes: (await call('PlannedWorkService/Drain', { instance: name, validate_only: true })).progress?.effects }),
    run: ({ reason }, { report }) => untilDone('Drain', { instance: name, reason }, report),
  });

export const undrain = (name) =>
  begin({
    title: `Undrain ${name}`,
    text: 'Returns the server to service when it has caught up.',
    verb: 'Undrain it',
    hasNoReason: true,
    run: (_, { report }) => untilDone('Undrain', { instance: name }, report),
  });

export const verify = (request, name) =>
  begin({
    title: `Verify ${name}`,
    text: 'Compares rows and definitions with the primary. It only reads, and takes no locks.',
    verb: 'Start the comparison',
    hasNoReason: true,
    run: async (_, { report }) => {
      await call('PlannedWorkService/Verify', { ...request, owner: operator() });
      report(['The comparison has started. The page of the cluster shows its result under "Verified rows".']);
    },
  });

export const forget = (name) =>
  begin({
    title: `Forget ${name}`,
    text: 'It is no longer a member of its cluster, and is not monitored. The server itself is not changed.',
    verb: 'Forget it',
    isRisky: true,
    run: ({ reason }) => call('ClusterService/ForgetMembers', { instance: name, reason }),
  });

export const resume = (name) =>
  begin({
    title: `Resume ${name}`,
    text: 'Its only writable member is recorded as the primary, and automatic recovery is on again.',
    verb: 'Resume it',
    run: ({ reason }) => call('ClusterService/ResumeCluster', { cluster: name, reason }),
  });

export const deleteServerKey = (name) =>
  begin({
    title: `Delete the pinned key of ${name}`,
    text: 'The server at this address then gets the password of recovery. Continue only if you know why its key has changed.',
    verb: 'Delete it',
    isRisky: true,
    run: (given) => call('RegistryService/DeleteServerKey', { ...given, owner: operator(), instance: name }),
  });

export const setPolicy = (request, command, givesUp) =>
  begin({
    title: policyEffect(request),
    text: `${givesUp ? `This gives up ${givesUp}. ` : ''}The change is the same as ${command}. Its other fields are kept.`,
    verb: 'Set it',
    isRisky: true,
    run: (given) => call('RegistryService/SetPolicy', { ...given, ...request, owner: operator() }),
  });

export const beginDowntime = (name) =>
  begin({
    title: `Downtime of ${name}`,
    text: 'It stays monitored, but is not recovered automatically meanwhile.',
    verb: 'Begin the downtime',
    fields: [
      h('label', { for: 'hours' }, 'Hours'),
      h('input', { id: 'hours', name: 'hours', type: 'number', min: 0.25, max: 8760, step: 0.25, required: true, initial: 2 }),
    ],
    run: (given, { fields: { hours } }) =>
      call('RegistryService/BeginDowntime', { ...given, owner: operator(), ...scopeOf(name), duration: `${Math.round(hours * 3_600)}s` }),
  });

export const endDowntime = (name) =>
  begin({
    title: `End the downtime of ${name}`,
    verb: 'End it',
    run: (given) => call('RegistryService/EndDowntime', { ...given, owner: operator(), ...scopeOf(name) }),
  });

export const switchRecoveries = (value) =>
  begin({
    title: `Switch automatic recoveries ${value}`,
    text: value === 'off' ? 'No cluster of the fleet is recovered until they are on again. Switchovers and failovers on request still work.' : '',
    verb: `Switch them ${value}`,
    isRisky: value === 'off',
    run: (given) => call('RegistryService/SetSetting', { ...given, owner: operator(), name: 'recoveries', value }),
  });

export const cancel = (id, title) =>
  begin({
    title: `Cancel: ${title}`,
    text: 'Everything that was changed is rolled back. This is possible until a new primary is promoted.',
    verb: 'Cancel the recovery',
    isRisky: true,
    run: ({ reason }) => call('RecoveryService/CancelRecovery', { recovery_id: id, reason, owner: operator() }),
  });

export function acknowledgeSetback(name) {
  return begin({
    title: `Acknowledge the setback of ${name}`,
    text: 'Compare the data first: positions no longer show which servers have other rows.',
    verb: 'Acknowledge',
    run: ({ reason }) => call('DiscoveryService/AcknowledgeSetback', { instance: name, owner: operator(), reason }),
  });
}
