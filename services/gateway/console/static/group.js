/** The nodes of primacy: their roles and contact, routers, policies, and the global off switch. */

import { switchRecoveries } from './actions.js';
import { call } from './api.js';
import { h } from './dom.js';
import { asWords, fleet, summary } from './fleet.js';
import { metConditions, unmetConditions } from './health.js';
import { policyFields } from './policy.js';
import { ago, duration, facts, mark, prose, span, table } from './show.js';
import { answerTo } from './updates.js';

const SILENT_MS = 1_000;

export function groupView() {
  const now = Math.floor(Date.now() / 2_000);
  const status = answerTo('group', now, () => call('GroupService/GetStatus'));
  const policies = answerTo('policies', Math.floor(now / 5), () => call('RegistryService/ListPolicies', { page_size: 200 }));
  const settings = answerTo('settings', Math.floor(now / 5), () => call('RegistryService/ListSettings', { page_size: 200 }));
  const health = answerTo('routers', Math.floor(now / 2), () => call('HealthService/GetHealth', { page_size: 1, with_routers: true }));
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
    health.value && routerTable(health.value.routers ?? []),
    policies.value && policyTable(policies.value.policies ?? []),
    settings.value?.settings?.length > 0 && [
      h('h2', null, 'Settings'),
      table('Settings', ['Name', 'Value', 'Set by', 'Reason'], settings.value.settings.map((each) => [each.name, each.value, each.written?.owner, each.written?.reason])),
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
      'Nodes',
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

const routerTable = (routers) => [
  h('h2', null, 'Routers'),
  routers.length === 0
    ? h('p', { class: 'quiet' }, prose('No router follows the nodes. `primacy router join` sets up an HAProxy.'))
    : table(
        'Routers',
        ['Router', 'Kind', 'Site'],
        routers.map(({ name, kind, site, problem }) => [[mark(problem ? 'warning' : 'good', ''), ' ', name, h('p', { class: 'quiet' }, prose(problem) ?? 'follows the nodes')], kind, site]),
      ),
];

const policyTable = (policies) =>
  policies.length > 0 && [
    h('h2', null, 'Policies'),
    table(
      'Policies',
      ['Scope', 'Sets', 'Set by', 'Reason'],
      policies.map((policy) => [
        policy.fleet ? 'whole fleet' : policy.instance || summary(policy.clusterId).alias,
        policyFields(policy).map((field) => h('p', null, field.join(': '))),
        policy.written?.owner,
        policy.written?.reason,
      ]),
    ),
  ];
