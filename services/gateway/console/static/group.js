/** The nodes of primacy: who leads, who is in contact, policies, and the global off switch. */

import { switchRecoveries } from './actions.js';
import { call } from './api.js';
import { h } from './dom.js';
import { asWords, fleet } from './fleet.js';
import { metConditions, unmetConditions } from './health.js';
import { ago, duration, facts, mark, span } from './show.js';
import { answerTo } from './updates.js';

const SILENT_MS = 1_000;

export function groupView() {
  const now = Math.floor(Date.now() / 2_000);
  const status = answerTo('group', now, () => call('GroupService/GetStatus'));
  const policies = answerTo('policies', Math.floor(now / 5), () => call('RegistryService/ListPolicies', { page_size: 200 }));
  const settings = answerTo('settings', Math.floor(now / 5), () => call('RegistryService/ListSettings', { page_size: 200 }));
  const { off } = fleet.group;
  return [
    h('div', { class: 'toolbar' }, h('h1', null, 'Group')),
    h('section', { class: 'problems', 'aria-label': 'Conditions' }, unmetConditions(fleet.verdict)),
    metConditions(fleet.verdict),
    h(
      'section',
      { class: off ? 'switch off' : 'switch' },
      mark(off ? 'warning' : 'good', ''),
      h('div', null, h('h2', null, off ? 'Automatic recoveries are off' : 'Automatic recoveries are on'), h('p', { class: 'quiet' }, off ? `Since ${ago(off.since)}${off.by ? ` by ${off.by}` : ''}${off.reason ? `: ${off.reason}` : ''}` : 'Dead primaries are replaced as far as the policies allow.')),
      h('button', { type: 'button', onclick: () => switchRecoveries(off ? 'on' : 'off') }, off ? 'Switch on …' : 'Switch off …'),
    ),
    status.error && h('p', { class: 'notice critical' }, status.error.message),
    status.value && nodes(status.value),
    policies.value && policyTable(policies.value.policies ?? []),
    settings.value?.settings?.length > 0 && [
      h('h2', null, 'Settings'),
      table(['Name', 'Value', 'Set by', 'Reason'], settings.value.settings.map((each) => [each.name, each.value, each.written?.owner, each.written?.reason])),
    ],
  ];
}

function nodes(status) {
  const isLeader = status.role === 'ROLE_LEADER';
  const lease = (status.leases ?? []).find((each) => each.name === 'recovery');
  return [
    h('h2', null, 'Nodes'),
    h('p', { class: 'quiet' }, `${status.quorumHave ?? 0} in contact, ${status.quorumNeed} needed${isLeader ? '' : ` · as seen by ${status.member.name}, which only knows its leader`}`),
    (status.blockers ?? []).map((each) => h('p', { key: each, class: 'notice warning' }, asWords(each.replace('BLOCKER_', '').toLowerCase()))),
    table(
      ['Node', 'Role', 'Contact', 'Address'],
      (status.peers ?? []).map((peer) => {
        const { member } = peer;
        const contact = duration(peer.lastContact);
        const isThis = member.memberId === status.member.memberId;
        const isSilent = isLeader && !isThis && (contact === undefined || contact > SILENT_MS);
        const roles = [member.memberId === status.leader?.memberId && 'leader', member.memberId === lease?.memberId && 'runs recoveries', member.kind === 'MEMBER_KIND_LEARNER' && 'learner'];
        return [
          [isSilent ? mark('critical', 'no contact') : isThis || contact <= SILENT_MS ? mark('good', 'in contact') : mark('unknown'), ' ', member.name],
          roles.filter(Boolean).join(', ') || 'follower',
          isThis ? 'this node' : contact === undefined ? '' : `${span(contact)} ago`,
          member.apiEndpoint,
        ];
      }),
    ),
    facts(
      ['Recovery lease', lease && `${nameOf(status, lease.memberId)}, fencing token ${lease.fencingToken}`],
      ['Leader lease', status.leaderLeaseValidFor && `valid for ${span(duration(status.leaderLeaseValidFor))}`],
      ['Group version', versionText(status)],
    ),
  ];
}

const nameOf = (status, id) => (status.peers ?? []).find((peer) => peer.member.memberId === id)?.member.name ?? `node ${id}`;

/** Return the version of the replicated state; nodes can be newer. */
const versionText = ({ groupVersion, maxGroupVersion }) =>
  maxGroupVersion > groupVersion ? `${groupVersion}; this node supports ${maxGroupVersion}` : groupVersion;

const policyTable = (policies) =>
  policies.length > 0 && [
    h('h2', null, 'Policies'),
    table(
      ['Scope', 'Mode', 'Loss', 'Set by', 'Reason'],
      policies.map((each) => [
        each.fleet ? 'whole fleet' : each.clusterId || each.instance,
        word(each.mode, 'MODE_'),
        word(each.lossRule, 'LOSS_RULE_'),
        each.written?.owner,
        each.written?.reason,
      ]),
    ),
  ];

const word = (value, prefix) => (value ? value.replace(prefix, '').replaceAll('_', ' ').toLowerCase() : 'inherited');

const table = (names, rows) =>
  h(
    'div',
    { class: 'scroll' },
    h(
      'table',
      null,
      h('thead', null, h('tr', null, names.map((name) => h('th', { scope: 'col' }, name)))),
      h('tbody', null, rows.map((cells, index) => h('tr', { key: index }, cells.map((cell) => h('td', null, cell))))),
    ),
  );
