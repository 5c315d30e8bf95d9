/** Parts of plans and recoveries: steps with their statements, candidates with reasons, the possible loss. */

import { h } from './dom.js';
import { asWords } from './fleet.js';
import { duration, endpoint, mark, plural, span } from './show.js';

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
  drain: 'Apply everything that was received',
  promote: 'Promote',
  publish: 'Publish the new primary',
  repoint: 'Replicate from the new primary',
  verify: 'Read all servers again and compare',
  preflight: 'Check the requirements',
  block: 'Block writes',
  restore: 'Undo earlier changes',
  demote: 'Make it a replica of the new primary',
  lock_out: 'Block writes as soon as it responds again',
  hook: 'Call a hook',
  store: 'Update a key-value store',
  change: 'Change',
};

/** Return steps with their statements: planned ones, or those of a recovery with their results. */
export const stepList = (steps) =>
  h(
    'ol',
    { class: 'steps' },
    steps.map((step) => {
      const [state, word] = STEP_MARKS[step.state] ?? ['unknown', 'planned'];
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
          step.instance && h('span', { class: 'at' }, endpoint(step.instance)),
          step.subject && h('span', { class: 'at' }, step.subject),
          step.elapsed && h('span', { class: 'elapsed' }, span(duration(step.elapsed))),
          step.statements?.length ? h('code', null, step.statements.join(';\n')) : null,
          result && h('p', { class: step.error ? 'error' : 'quiet' }, result),
          step.remainingStatements?.length ? [h('p', { class: 'error' }, 'Still to be executed there:'), h('code', null, step.remainingStatements.join(';\n'))] : null,
        ),
      );
    }),
  );

const LOSSES = { STATE_PROVEN_NONE: 'none', STATE_BOUNDED: 'bounded', STATE_UNKNOWN: 'unknown' };

/** Return what a plan may lose, as words. */
export const lossText = (loss) =>
  loss ? [LOSSES[loss.state] ?? 'unknown', loss.proof && `: ${loss.proof}`, loss.gtidSet && ` (${loss.gtidSet})`].filter(Boolean).join('') : undefined;

const VERDICTS = { CANDIDATE_VERDICT_CHOSEN: ['good', 'chosen'], CANDIDATE_VERDICT_ELIGIBLE: ['unknown', 'possible'], CANDIDATE_VERDICT_REFUSED: ['critical', 'refused'] };

/** Return why each replica was chosen or refused. */
export const candidates = (found) =>
  found.length > 0 &&
  h(
    'details',
    null,
    h('summary', null, `Why: ${plural(found.length, 'candidate')}`),
    h('ul', { class: 'candidates' }, found.map((each) => h('li', { key: endpoint(each.instance) }, mark(...VERDICTS[each.verdict]), h('b', null, endpoint(each.instance)), ' ', each.reason))),
  );
