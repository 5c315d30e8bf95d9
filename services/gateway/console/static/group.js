/** The nodes of primacy: their roles and contact, routers, policies, and the global off switch. */

import { fleetButton } from './actions.js';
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
  const version = `${fleet.registryRevision} ${Math.floor(now / 5)}`;
  const policies = answerTo('policies', version, () => call('RegistryService/ListPolicies', { page_size: 200 }));
  const settings = answerTo('settings', version, () => call('RegistryService/ListSettings', { page_size: 200 }));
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
      switchButton(off ? 'on' : 'off'),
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

const switchButton = (value) =>
  fleetButton(`Switch ${value}`, {
    title: `Switch automatic recoveries ${value}`,
    request: {
      method: 'RegistryService/SetSetting',
      body: JSON.stringify({ name: 'recoveries', value }),
      givesUp: value === 'off' ? 'automatic recovery of every cluster, until it is switched on again' : '',
    },
    text: value === 'off' ? 'Switchovers and failovers on request still work.' : '',
  });

/**
 * Return the state of a node, and its text.
 *
 * In Raft, a follower has contact only with its leader. But every node asks the recovery services of all others.
 */
function contactWith({ member, lastContact }, status) {
  if (member.memberId === status.member.memberId) return ['good', 'this node'];
  const silence = duration(lastContact) ?? Infinity;
  const isExpected = status.role === 'ROLE_LEADER' || member.memberId === status.leader?.memberId;
  const responds = fleet.verdict.peersResponding?.[member.name];
  if (responds === false || (isExpected && !status.sharedBackend && silence > SILENT_MS)) return ['critical', 'stopped or unreachable'];
  return responds || silence <= SILENT_MS ? ['good', 'responds'] : ['unknown', 'not known'];
}

function nodes(status) {
  const peers = (status.peers ?? []).map((peer) => [peer.member, ...contactWith(peer, status)]);
  const lease = (status.leases ?? []).find((each) => each.name === 'recovery');
  return [
    h('h2', null, 'Nodes'),
    h('p', { class: 'quiet' }, `${peers.filter(([, state]) => state === 'good').length} of ${peers.length} in contact with ${status.member.name} · a quorum is ${status.quorumNeed}`),
    (status.blockers ?? []).map((each) => h('p', { key: each, class: 'notice warning' }, asWords(each.replace('BLOCKER_', '').toLowerCase()))),
    table(
      'Nodes',
      ['Node', 'Role', 'Contact', 'Address'],
      peers.map(([member, state, contact]) => {
        const roles = [member.memberId === status.leader?.memberId && 'leader', member.memberId === lease?.memberId && 'runs recoveries', member.kind === 'MEMBER_KIND_LEARNER' && 'learner'];
        return [[mark(state, ''), ' ', member.name], roles.filter(Boolean).join(', ') || (state === 'good' ? 'follower' : 'voter'), contact, member.apiEndpoint];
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
