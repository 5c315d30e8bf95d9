/** Parts of plans and recoveries: steps with their statements, candidates with reasons, what they give up. */

import { h } from './dom.js';
import { asWords, capitalised, shorten } from './fleet.js';
import { duration, facts, mark, plural, prose, span, table } from './show.js';

const STEP_MARKS = {
  STATE_DONE: ['good', 'done'],
  STATE_RUNNING: ['working', 'running'],
  STATE_FAILED: ['critical', 'failed'],
  STATE_UNKNOWN: ['warning', 'outcome unknown'],
  STATE_UNDONE: ['warning', 'undone'],
  STATE_SKIPPED: ['paused', 'not needed'],
};

const STEP_WORDS = {
  fence: 'Make sure that this server takes no writes',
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
  attach: 'Replicate from the primary',
  inventory: 'List the tables of the donor',
  prepare: 'Check the requirements of the copy',
  export: 'Save errant transactions to files',
  copy: 'Replace all data with the copy',
  change: 'Change',
};

/** Return whether a step is the fence of a dead primary, which cannot succeed, and the failover did not need it. */
const isFenceOfDead = (step, record) =>
  step.kind === 'STEP_KIND_FENCE' &&
  step.state === 'STATE_FAILED' &&
  (!record.error || record.outageOpen) &&
  step.instance === record.instance &&
  (record.kind?.includes('_DEAD_') || record.steps?.some(({ kind }) => kind === 'STEP_KIND_LOCK_OUT'));

const MAX_UNFOLDED = 400;

/** Long statements, such as those of a fence on MariaDB, would push the other steps out of sight. */
function statementsView(statements) {
  const text = statements.join(';\n');
  const code = h('code', null, text);
  return text.length > MAX_UNFOLDED ? h('details', null, h('summary', null, plural(statements.length, 'statement')), code) : code;
}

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
          step.statements?.length ? statementsView(step.statements) : null,
          result && h('p', { class: step.error && !isExpected ? 'error' : 'quiet' }, isExpected && 'Not possible, as expected of a dead server: ', shorten(result)),
          step.remainingStatements?.length && !isExpected ? [h('p', { class: 'error' }, 'Still to be executed there:'), h('code', null, step.remainingStatements.join(';\n'))] : null,
        ),
      );
    }),
  );

const CONSEQUENCES = { KIND_DATA: ['critical', 'Gives up data'], KIND_PROTECTION: ['warning', 'Gives up protection'], KIND_WRITES: ['paused', 'Interrupts writes'] };

/** Return a statement about data or protection that stands out, in the colour of a state. */
export const consequence = (state, title, ...texts) =>
  h('div', { class: `consequence ${state}` }, title && h('b', null, mark(state, ''), ` ${title}`), texts.filter(Boolean).map((text) => h('p', null, prose(text))));

/** Return what a plan gives up and changes, in the words of the service. */
export function impactView({ givesUp = [], assurance, warnings = [], cancellation, primaryChanges = [], valueChanges = [] }) {
  return [
    [...Map.groupBy(givesUp, ({ kind }) => kind)].map(([kind, entries]) => consequence(...(CONSEQUENCES[kind] ?? ['warning', 'Gives up']), ...entries.map(({ text }) => text))),
    assurance && consequence('good', '', assurance),
    warnings.map((text) => h('p', { class: 'risk' }, mark('warning'), ' ', prose(text))),
    primaryChanges.map(({ instance, successor }) => facts(['New primary', `${shorten(successor) ?? 'the best replica at that time'}, in place of ${shorten(instance)}`])),
    valueChanges.length > 0 && table('Changed values', ['Scope', 'Value', 'Before', 'After'], valueChanges.map(({ scope, name, before, after }) => [scope, name, before, h('b', null, after)])),
    cancellation && h('p', { class: 'cancellation' }, prose(cancellation)),
  ];
}

/** Return what a recovery has lost, or has found on a former primary, as its narrative states it. */
export function recordedLoss({ narrative: { loss: text, mayHaveLost, foundLoss } = {}, loss: { proof, gtidSet } = {} }) {
  if (foundLoss) return consequence('critical', 'Found transactions that the primary lacks', gtidSet, capitalised(proof));
  // The text of an unknown loss ends with its proof.
  const evidence = text?.includes(proof?.replace(/\.$/, '')) ? '' : capitalised(proof);
  return text && consequence(text === 'none' ? 'good' : mayHaveLost && gtidSet ? 'critical' : 'warning', `Loss: ${text}`, evidence);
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
