/** The conditions of a cluster or of the group, as recovery reports them. */

import { adviceView, optionsView } from './advice.js';
import { h } from './dom.js';
import { asWords, capitalised, conditionOf } from './fleet.js';
import { ago, mark, prose } from './show.js';

const ORDER = ['critical', 'warning', 'unknown', 'pending', 'paused'];

function stateOf({ status, severity, accepted, pending }) {
  if (accepted) return 'paused';
  if (pending) return 'pending';
  if (severity === 'critical') return 'critical';
  return status === 'false' ? 'warning' : 'unknown';
}

/** Return a problem with its age, its evidence and what to do. */
export const problem = ({ key, state, title, code, since, evidence, advice }) =>
  h(
    'article',
    { key, class: `finding ${state}` },
    mark(state, state === 'paused' ? 'accepted' : state),
    h('p', null, h('b', null, title), code && h('span', { class: 'quiet' }, ` · ${code}`)),
    h('time', null, since && ago(since)),
    h('p', { class: 'body' }, prose(evidence)),
    advice && h('div', { class: 'body quiet' }, advice),
  );

const hasRequest = (options) => options.some(({ steps = [] }) => steps.some(({ request }) => request));

/**
 * Return the headline of a cluster with its main reason, and the one recommended action. Further reasons unfold.
 *
 * In an outage whose recommended action is work by hand, the alternatives that have a button are in sight, too.
 */
export function story({ now, why = [], action, advice }, state) {
  const all = advice?.options ?? [];
  // As in `primacy status`, the options up to the first one without a condition: only a person knows which one applies.
  const recommendedCount = action ? all.findIndex(({ condition }) => !condition) + 1 || all.length : 0;
  const [recommended, options] = [all.slice(0, recommendedCount), all.slice(recommendedCount)];
  const [reason, ...furtherReasons] = why;
  return h(
    'article',
    { class: `story-of-cluster ${state}` },
    h('h2', null, prose(capitalised(now))),
    reason && h('p', null, prose(reason)),
    action && h('div', { class: 'action' }, h('b', null, 'To do'), optionsView(recommended)),
    h(
      'div',
      { class: 'more' },
      furtherReasons.length > 0 && h('details', { key: 'reasons' }, h('summary', null, `More details (${furtherReasons.length})`), furtherReasons.map((text) => h('p', null, prose(text)))),
      options.length > 0 && h('details', { key: 'options', open: state === 'critical' && !hasRequest(recommended) && hasRequest(options) }, h('summary', null, action ? 'Other options' : 'Optional'), optionsView(options)),
    ),
  );
}

/** Return the conditions that are not true, the most urgent first. Unknown ones are folded if a false one is the cause of the verdict. */
export function unmetConditions(health, advise = adviceView) {
  const title = ({ type, status }) => `${asWords(type)}: ${status === 'false' ? 'no' : 'unknown'}`;
  const entry = (condition) =>
    problem({
      ...condition,
      key: condition.type,
      state: stateOf(condition),
      title: title(condition),
      code: condition.reason,
      advice: [condition.accepted && ['Accepted: ', prose(condition.accepted), h('br')], advise(condition.advice)],
    });
  // Among equals, a blocked failover is first: its advice may end an outage.
  const rank = (condition) => 2 * ORDER.indexOf(stateOf(condition)) - (condition.reason === 'recovery-blocked' && stateOf(condition) !== 'critical');
  const unmet = (health?.conditions ?? []).filter(({ status }) => status !== 'true').sort((first, second) => rank(first) - rank(second));
  const folded = conditionOf(health, health?.cause).status === 'false' ? unmet.filter(({ status }) => status !== 'false') : [];
  return [
    unmet.filter((condition) => !folded.includes(condition)).map(entry),
    folded.length > 0 && h('details', { key: 'unknown' }, h('summary', null, `Unknown: ${folded.map(({ type }) => asWords(type)).join(', ')}`), folded.map(entry)),
  ];
}

/** Return the conditions that are true, each with its evidence. */
export const metConditions = (health) =>
  h(
    'ul',
    { class: 'candidates proven', 'aria-label': 'Conditions that are true' },
    health?.conditions?.filter(({ status }) => status === 'true').map(({ type, evidence }) => h('li', { key: type }, mark('good', 'true'), h('b', null, asWords(type)), ' ', prose(evidence))),
  );
