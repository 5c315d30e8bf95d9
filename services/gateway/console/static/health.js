/** The conditions of a cluster or of the group, as recovery reports them. */

import { h } from './dom.js';
import { asWords } from './fleet.js';
import { remedy } from './remedies.js';
import { ago, mark, prose } from './show.js';

const ORDER = ['critical', 'warning', 'unknown', 'pending', 'paused'];

function stateOf({ status, severity, accepted, pending }) {
  if (accepted) return 'paused';
  if (pending) return 'pending';
  if (status !== 'false') return 'unknown';
  return severity === 'critical' ? 'critical' : 'warning';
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
    advice && h('p', { class: 'body quiet' }, advice),
  );

/** Return the conditions that are not true, the most urgent first. */
export const unmetConditions = (health, cluster) =>
  (health?.conditions ?? [])
    .filter((condition) => condition.status !== 'true')
    .sort((first, second) => ORDER.indexOf(stateOf(first)) - ORDER.indexOf(stateOf(second)))
    .map((condition) =>
      problem({
        ...condition,
        key: condition.type,
        state: stateOf(condition),
        title: `${asWords(condition.type)}: ${condition.status === 'false' ? 'no' : 'unknown'}`,
        code: condition.reason,
        advice: [condition.accepted && ['Accepted: ', prose(condition.accepted), h('br')], remedy(condition.remedy, cluster)],
      }),
    );

/** Return the conditions that are true, each with its evidence. */
export const metConditions = (health) =>
  h(
    'ul',
    { class: 'candidates proven', 'aria-label': 'Conditions that are true' },
    health?.conditions?.filter(({ status }) => status === 'true').map(({ type, evidence }) => h('li', { key: type }, mark('good', 'true'), h('b', null, asWords(type)), ' ', prose(evidence))),
  );
