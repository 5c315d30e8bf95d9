/** Recoveries on a time line, and each one as a story with its own address. */

import { actionControls } from './actions.js';
import { adviceView } from './advice.js';
import { call } from './api.js';
import { h } from './dom.js';
import { all, asWords, clusterId, finalAttempts, fleet, get, isRoutine, sentence, shorten, summary } from './fleet.js';
import { problem } from './health.js';
import { candidates, recordedLoss, stepList } from './plan.js';
import { ago, dayText, duration, facts, href, mark, notFound, prose, span, timeText, unbroken, unknownCluster } from './show.js';
import { answerTo, update } from './updates.js';

const STEP = 100;
/** Every failover waits for moments, such as for the confirmation of its failure. In milliseconds. */
const SHORTEST_HOLD = 1_000;
let shownCount = STEP;
let showsRoutine = false;

const STATES = {
  running: ['working', 'running'],
  succeeded: ['good', 'succeeded'],
  succeeded_with_losses: ['warning', 'succeeded, but not on all servers'],
  other_promoted: ['warning', 'another server was promoted than requested'],
  failed: ['critical', 'failed'],
  cancelled: ['paused', 'cancelled'],
};

/** An open outage alone gives a promotion the state `succeeded_with_losses`, although all servers may follow. */
const stateOf = ({ state, outageOpen }) => (outageOpen && state === 'succeeded_with_losses' ? ['warning', 'promoted'] : (STATES[state] ?? ['unknown', state]));

/** Return a recovery as one entry of a time line: of a day, or of a cluster. */
export function recoveryLine([id, recovery], ofCluster = false) {
  const [state, word] = stateOf(recovery);
  return h(
    'li',
    { key: id },
    h(
      'a',
      { href: href('recovery', id) },
      h('time', null, ofCluster ? ago(recovery.start) : timeText(recovery.start)),
      mark(state, word),
      h('span', { class: 'what' }, h('b', null, unbroken(sentence(recovery))), h('span', { class: 'quiet' }, [!ofCluster && clusterName(recovery), recovery.by && recovery.by !== 'automatic' && `by ${recovery.by}`, state !== 'good' && word, recovery.attempts > 1 && `${recovery.attempts} attempts`].filter(Boolean).join(' · ')), recovery.loss && h('b', { class: 'weak', title: recovery.loss.text }, recovery.loss.title)),
      h('span', { class: 'took' }, took(recovery)),
    ),
  );
}

function took({ outageText, outageOpen, start, end }) {
  if (outageOpen) return 'writes not confirmed';
  if (outageText) return `${outageText} without writes`;
  return end ? span(end - start) : 'running';
}

const clusterName = (recovery) => get('cluster', recovery.cluster)?.alias ?? recovery.alias;

/** Return the recoveries of the fleet, or those of the cluster with this name. */
export function recoveriesView(name) {
  const id = clusterId(name);
  if (name && !id) return unknownCluster(name);
  const isShown = ({ cluster }) => !id || clusterId(cluster) === id;
  const { attempted, since } = attempts();
  const held = attempted.filter(isShown);
  const recoveries = finalAttempts(all('recovery').filter(([, each]) => isShown(each)));
  const routineCount = recoveries.filter(([, each]) => isRoutine(each)).length;
  const shown = recoveries.filter(([, each]) => showsRoutine || !isRoutine(each));
  const found = [...shown.map((each) => [each[1].start, () => recoveryLine(each)]), ...held.map((each) => [Date.parse(each.beginTime), () => attemptLine(each)])];
  found.sort(([one], [other]) => other - one);
  const days = Map.groupBy(found.slice(0, shownCount), ([start]) => dayText(start));
  const more = () => {
    shownCount += STEP;
    update();
  };
  const toggle = () => {
    showsRoutine = !showsRoutine;
    update();
  };
  const routine = routineCount > 0 && h('div', { class: 'actions' }, h('button', { type: 'button', class: 'chip', 'aria-pressed': String(showsRoutine), onclick: toggle }, `Show durability settings (${routineCount})`));
  return [
    h('div', { class: 'toolbar' }, h('h1', null, id ? `Recoveries of ${summary(id).alias}` : 'Recoveries'), routine),
    heldBack(all('blocker').filter(([, each]) => isShown(each))),
    [...days].map(([day, entries]) => h('section', { key: day }, h('h2', null, day), h('ul', { class: 'line' }, entries.map(([, line]) => line())))),
    found.length > shownCount && h('button', { type: 'button', onclick: more }, 'Show older ones'),
    !found.length && !routineCount && h('p', { class: 'empty' }, fleet.caller ? 'There was no recovery yet.' : 'Connecting …'),
    since > 0 && h('p', { class: 'quiet' }, `What was held back before ${dayText(since)}, ${timeText(since)} is not listed: the leading node started then.`),
  ];
}

/** Return what was held back or refused since the leading node started; what still is has its own list. */
function attempts() {
  const now = all('blocker').map(([name, each]) => name + each.blocker);
  const { value } = answerTo('attempts', now.join() + Math.floor(Date.now() / 60_000), () => call('RecoveryService/ListAttempts', { page_size: 500 }));
  const isListed = ({ by, beginTime, endTime }) => endTime && (by !== 'automatic' || Date.parse(endTime) - Date.parse(beginTime) >= SHORTEST_HOLD);
  return { attempted: (value?.attempts ?? []).filter(isListed), since: Date.parse(value?.sinceTime) };
}

function attemptLine({ cluster, instance, what, by, reason, beginTime, endTime }) {
  const isRequest = by !== 'automatic';
  const name = instance || (get('cluster', cluster)?.alias ?? cluster);
  // `what` is a method such as `StartRebuild`, or the code of a finding such as `dead-primary`.
  const title = isRequest ? `Refused: ${what.replace(/^Start/, '').toLowerCase()} of ${name}` : `Held back: recovery of ${name} (${what.replaceAll('-', ' ')})`;
  return h(
    'li',
    { key: beginTime + what + name },
    h(
      'a',
      { href: href('cluster', cluster) },
      h('time', null, timeText(Date.parse(beginTime))),
      mark('paused', isRequest ? 'refused' : 'held back'),
      h('span', { class: 'what' }, h('b', null, prose(title)), h('span', { class: 'quiet' }, prose(reason), isRequest && ` · by ${by}`)),
      h('span', { class: 'took' }, isRequest ? '' : `for ${span(Date.parse(endTime) - Date.parse(beginTime))}`),
    ),
  );
}

function heldBack(blocked) {
  if (!blocked.length) return null;
  return h(
    'section',
    { class: 'held' },
    h('h2', null, 'Held back now'),
    blocked.slice(0, STEP).map(blockedRecovery),
  );
}

/** Return why the recovery of a server is blocked, and how to unblock it. */
const blockedRecovery = ([name, { blocker, reason, advice, since }]) =>
  problem({ key: name, state: 'warning', title: `${shorten(name)} is not recovered`, code: blocker.replaceAll('_', '-'), since, evidence: reason, advice: adviceView(advice) });

const PHASES = {
  detect: 'detect',
  suspect: 'suspect',
  confirm: 'confirm',
  decide: 'decide',
  register: 'register',
  prepare: 'prepare',
  plan: 'plan',
  apply: 'apply',
  catch_up: 'catch up',
  block: 'block writes',
  promote: 'promote',
  publish: 'publish',
  repoint: 're-point',
  restore: 'roll back',
  finish: 'finish',
};

/** Return a recovery by its id or the first digits of that; for the name of a cluster, the list of its recoveries. */
export function recoveryView(name) {
  if (!name || clusterId(name)) return recoveriesView(name);
  const row = get('recovery', name) ?? all('recovery').find(([id]) => id.startsWith(name.toLowerCase()))?.[1];
  // The feed has a new row with each change, but the recovery service may get that change a moment later.
  const version = `${JSON.stringify(row)} ${Math.floor(Date.now() / (row?.state === 'running' ? 500 : 3_000))}`;
  const { value, error } = answerTo(`recovery ${name}`, version, () => call('RecoveryService/GetRecovery', { recovery_id: name }));
  const recovery = value?.recovery;
  if (error) return notFound([400, 404].includes(error.status) && !row ? `There is no recovery ${name}.` : `The recovery cannot be shown: ${error.message}.`);
  if (!recovery) return h('p', { class: 'empty' }, 'Loading …');
  const shown = row ?? { summary: recovery.narrative?.summary, outageOpen: recovery.outageOpen, state: recovery.state.replace('STATE_', '').toLowerCase() };
  const [state, word] = stateOf(shown);
  const reason = recovery.options?.reason || recovery.change?.reason;
  return [
    h(
      'div',
      { class: 'toolbar' },
      h('h1', null, mark(state, word), ' ', unbroken(sentence(shown))),
      h('p', { class: 'quiet' }, h('a', { href: href('cluster', recovery.clusterId) }, recovery.clusterAlias || recovery.clusterId), ` · ${dayText(Date.parse(recovery.startTime))}, ${timeText(Date.parse(recovery.startTime))} · ${word}`),
      h('div', { class: 'actions' }, actionControls({ recovery_id: recovery.recoveryId }, sentence(shown))),
    ),
    recovery.error && h('p', { class: 'notice critical' }, prose(recovery.error)),
    recordedLoss(recovery),
    recovery.description && h('p', { class: 'story' }, prose(recovery.description)),
    facts(
      ['Without writes for', recovery.outageOpen ? 'longer than this recovery' : recovery.narrative?.outage],
      ['Requested by', recovery.startedBy !== 'automatic' && recovery.startedBy],
      ['Reason', reason && h('span', { class: 'typed' }, reason)],
      ['Do not follow', recovery.lostReplicas?.join(', ')],
      ['Run by', recovery.node],
      ['Epoch', Number(recovery.epoch) > 0 && recovery.epoch],
      ['Trace', traceOf(recovery)],
      ['Acknowledged', recovery.acknowledgement && [recovery.acknowledgement.owner, recovery.acknowledgement.reason].filter(Boolean).join(': ')],
    ),
    candidates(recovery.candidates ?? []),
    recovery.phases?.length > 0 && [h('h2', null, 'Phases'), recovery.narrative?.outage && h('p', { class: 'quiet' }, 'Not every phase is a part of the time without writes.'), phases(withGaps(recovery))],
    h('h2', null, 'Step by step'),
    stepList(recovery.steps ?? [], recovery),
    recovery.gates?.length > 0 && h('details', null, h('summary', null, 'Conditions at the start'), h('ul', { class: 'candidates' }, recovery.gates.map((gate) => h('li', { key: gate.name }, mark(gate.open ? 'good' : 'warning', gate.open ? 'met' : 'overridden'), h('b', null, asWords(gate.name)), ' ', gate.description)))),
    recovery.policy?.length > 0 && h('details', null, h('summary', null, 'Policy'), h('ul', { class: 'candidates' }, recovery.policy.map((each) => h('li', { key: each }, each)))),
  ];
}

function traceOf({ traceId }) {
  const url = traceId && fleet.trace_url.replace('{trace_id}', traceId);
  return url ? h('a', { href: url, rel: 'noreferrer' }, traceId) : traceId;
}

const BEFORE_START = ['suspect', 'confirm', 'decide'];

/**
 * Return `[phase, milliseconds]` from the failure to the end of a recovery.
 *
 * The record has no phase for the failure timeout, nor for the last steps: routers, hooks and the final check.
 */
function withGaps({ phases: timings, failureTime, startTime, endTime }) {
  const recorded = timings.map(({ phase, elapsed }) => [phase, duration(elapsed) ?? 0]);
  const beforeStart = totalOf(recorded.filter(([phase]) => BEFORE_START.includes(phase)));
  const gap = (phase, length) => (length >= 1 ? [[phase, length]] : []);
  return [
    ...gap('detect', Date.parse(startTime) - Date.parse(failureTime) - beforeStart),
    ...recorded,
    ...gap('finish', Date.parse(endTime) - Date.parse(startTime) - (totalOf(recorded) - beforeStart)),
  ];
}

const totalOf = (timings) => timings.reduce((sum, [, length]) => sum + length, 0);

/** Return the phases as one bar; a short one keeps a visible width. */
function phases(timings) {
  const total = totalOf(timings) || 1;
  return h(
    'ol',
    { class: 'phases', 'aria-label': 'Phases', tabindex: 0 },
    timings.map(([phase, length], index) =>
      h('li', { key: index, class: phase, style: { '--share': String(Math.max(length / total, 0.02)) } }, h('i'), h('b', null, span(length)), h('span', null, PHASES[phase] ?? asWords(phase))),
    ),
  );
}
