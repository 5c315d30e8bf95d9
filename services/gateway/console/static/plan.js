/** Parts of plans and recoveries: steps with their statements, candidates with reasons, the possible loss. */

import { h } from './dom.js';
import { asWords, shorten } from './fleet.js';
import { duration, mark, plural, prose, span } from './show.js';

const STEP_MARKS = {
  STATE_DONE: ['good', 'done'],
  STATE_RUNNING: ['working', 'running'],
  STATE_FAILED: ['critical', 'failed'],
  STATE_UNKNOWN: ['warning', 'outcome unknown'],
  STATE_UNDONE: ['warning', 'undone'],
  STATE_SKIPPED: ['paused', 'not needed'],
};

const STEP_WORDS = {
  fence: 'Make sure that the old primary takes no writes',
  freeze: 'Stop receiving, so that positions stand still',
  choose: 'Read the positions again and choose',
  catch_up: 'Fetch what another replica has more',
  apply: 'Apply everything that was received',
  promote: 'Promote',
  publish: 'Publish the new primary',
  repoint: 'Replicate from the new primary',
  verify: 'Read all servers again and compare',
  preflight: 'Check the requirements',
  await_writes: 'Wait for long writes',
  block: 'Block writes',
  restore: 'Undo earlier changes',
  demote: 'Make it a replica of the new primary',
  log_in: 'Log in to the new primary',
  lock_out: 'Block writes as soon as it responds again',
  hook: 'Call a hook',
  store: 'Update a key-value store',
  route: 'Wait for the routers',
  change: 'Change',
};

/** Return whether a step is the fence of a dead primary, which cannot succeed, and the failover did not need it. */
const isFenceOfDead = (step, record) =>
  step.kind === 'STEP_KIND_FENCE' &&
  step.state === 'STATE_FAILED' &&
  (!record.error || record.outageOpen) &&
  step.instance === record.instance &&
  (record.kind?.includes('_DEAD_') || record.steps?.some(({ kind }) => kind === 'STEP_KIND_LOCK_OUT'));

/** Return steps with their statements: planned ones, or those of a recovery with their results. */
export const stepList = (steps, record = {}) =>
  h(
    'ol',
    { class: 'steps' },
    steps.map((step) => {
      const isExpected = isFenceOfDead(step, record);
      const [state, word] = isExpected ? ['paused', 'not possible'] : (STEP_MARKS[step.state] ?? ['unknown', 'planned']);
      const name = (step.kind ?? '').replace('STEP_KIND_', '').toLowerCase();
      const result = step.error || step.outcome;
      return h(
        'li',
        { key: step.number, class: state },
        mark(state, word),
        h(
          'div',
          null,
          h('b', null, step.purpose ? asWords(name === 'undo' ? `undo: ${step.purpose}` : step.purpose) : (STEP_WORDS[name] ?? asWords(name))),
          step.instance && h('span', { class: 'at' }, shorten(step.instance)),
          step.subject && h('span', { class: 'at' }, step.subject),
          step.elapsed && h('span', { class: 'elapsed' }, span(duration(step.elapsed))),
          step.statements?.length ? h('code', null, step.statements.join(';\n')) : null,
          result && h('p', { class: step.error && !isExpected ? 'error' : 'quiet' }, isExpected && 'Not possible, as expected of a dead server: ', shorten(result)),
          step.remainingStatements?.length && !isExpected ? [h('p', { class: 'error' }, 'Still to be executed there:'), h('code', null, step.remainingStatements.join(';\n'))] : null,
        ),
      );
    }),
  );

const LOSSES = { STATE_PROVEN_NONE: 'none', STATE_BOUNDED: 'bounded', STATE_UNKNOWN: 'unknown' };

/** Return what a plan or a recovery may lose; it stands out unless it is proven to be nothing. */
export function lossNotice(loss) {
  if (!loss?.state) return null;
  const state = loss.state === 'STATE_PROVEN_NONE' ? 'good' : loss.gtidSet ? 'critical' : 'warning';
  return h('p', { class: `possible-loss ${state}` }, h('b', null, mark(state, ''), ` Possible loss: ${LOSSES[loss.state] ?? 'unknown'}${loss.provisional ? ' so far' : ''}`), prose(loss.proof), loss.gtidSet && h('code', null, loss.gtidSet));
}

const VERDICTS = { CANDIDATE_VERDICT_CHOSEN: ['good', 'chosen'], CANDIDATE_VERDICT_ELIGIBLE: ['unknown', 'possible'], CANDIDATE_VERDICT_REFUSED: ['critical', 'refused'] };

/** Return why each replica was chosen or refused. */
export const candidates = (found) =>
  found.length > 0 &&
  h(
    'details',
    null,
    h('summary', null, `Why: ${plural(found.length, 'candidate')}`),
    h('ul', { class: 'candidates' }, found.map((each) => h('li', { key: each.instance }, mark(...VERDICTS[each.verdict]), h('b', null, shorten(each.instance)), ' ', shorten(each.reason)))),
  );
