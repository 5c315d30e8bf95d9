/** What would break or delay a failover of a cluster, from new readings of all its servers. */

import { call } from './api.js';
import { h } from './dom.js';
import { clusterId, conditionOf, get, shorten, summary } from './fleet.js';
import { problem, unmetConditions } from './health.js';
import { href, plural, prose, unknownCluster } from './show.js';
import { answerTo, update } from './updates.js';

const STATES = { ADVICE_SEVERITY_CRITICAL: 'critical', ADVICE_SEVERITY_WARNING: 'warning' };

/** Each check reads every server, so it runs only when the page is opened, or on request. */
let checkCount = 0;

function checkAgain() {
  checkCount += 1;
  update();
}
addEventListener('hashchange', checkAgain);

export function preflightView(name) {
  const id = clusterId(name);
  if (!id) return unknownCluster(name);
  const { value, error } = answerTo(`preflight ${id} ${checkCount}`, 1, () => call('AnalysisService/Preflight', { cluster: id }));
  const { alias } = summary(id);
  return [
    h(
      'div',
      { class: 'toolbar' },
      h('h1', null, 'Preflight'),
      h('p', null, h('a', { href: href('cluster', id) }, shorten(alias))),
      h('div', { class: 'actions' }, h('button', { type: 'button', onclick: checkAgain }, 'Check again')),
    ),
    // The servers are only a part: credentials, hooks and routers are in this condition.
    h('section', { class: 'problems', 'aria-label': 'Failover readiness' }, unmetConditions({ conditions: [{ type: 'failover_ready', ...conditionOf(get('health', id), 'failover_ready') }] })),
    error && h('p', { class: 'notice critical' }, error.message),
    value ? report(value, alias) : !error && h('p', { class: 'empty', role: 'status' }, 'Reading all servers …'),
  ];
}

function report({ advice = [], undecided = [], unread = [], read = [], checkCount: checks = 0, fixes, optionFile }, alias) {
  const count = (state) => advice.filter(({ severity }) => STATES[severity] === state).length;
  const alike = Map.groupBy(advice, ({ instance, ...rest }) => JSON.stringify(rest));
  return [
    h(
      'p',
      { class: 'story' },
      `${plural(checks, 'check')} on ${plural(read.length, 'server')}: ${count('critical')} would break a failover, and ${count('warning')} could lose data or delay it.`,
      (fixes || optionFile) && prose(` \`primacy preflight ${/^\w[\w.:-]*$/.test(alias) ? alias : id} --apply\` corrects the settings.`),
    ),
    h(
      'section',
      { 'aria-label': 'Failed checks' },
      unread.map((name) => problem({ state: 'unknown', title: shorten(name), evidence: 'It could not be read, and so was not checked.' })),
      [...alike.values()].map(failedCheck),
      undecided.map(({ instance, check, reason }) => problem({ state: 'unknown', title: shorten(instance), code: check, evidence: `Not checked: ${reason}` })),
    ),
  ];
}

/** Return one entry for the servers that fail a check in the same way. */
function failedCheck(entries) {
  const [{ severity, check, problem: text, reason, statements, remedy }] = entries;
  return problem({
    state: STATES[severity] ?? 'unknown',
    title: entries.map(({ instance }) => shorten(instance)).join(', '),
    code: check,
    evidence: text,
    advice: [h('p', null, prose(reason)), statements && h('code', null, statements.join(';\n')), remedy && h('p', null, prose(remedy))],
  });
}
