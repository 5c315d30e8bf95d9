/** Advice as numbered steps. A step that is a request has a button, which names its effect and opens its dialog. */

import * as actions from './actions.js';
import { h } from './dom.js';
import { capitalised, clusterId, shorten, summary } from './fleet.js';
import { policyEffect } from './policy.js';
import { prose } from './show.js';

const aliasOf = (cluster) => (clusterId(cluster) ? summary(clusterId(cluster)).alias : cluster);

/** Return the entry of a request that names only a server. */
const onServer = (label, action) => ({ instance }) => [`${label} ${instance}`, () => action(instance)];

/** Return the entry of a topology change, whose dialog sends the whole request. */
const change = (method, label, more) => (request) => {
  const title = `${label} ${request.instance}`;
  return [title, () => actions.change(method, title, 'Confirm', request, more)];
};

/** By the name of a method, a function from its request to the label and the action of its button. Others have none. */
const BUTTONS = {
  Acknowledge: (request) => [request.recovery_id ? 'Acknowledge the recovery' : 'Acknowledge the recoveries', () => actions.acknowledge(request)],
  AcknowledgeSetback: onServer('Acknowledge the setback of', actions.acknowledgeSetback),
  StartFailover: ({ cluster, standby }) => [standby ? `Fail over to ${standby}` : 'Fail over', () => actions.failover(cluster, aliasOf(cluster), undefined, standby)],
  StartSwitchover: ({ cluster }) => ['Switch over', () => actions.switchover(cluster, aliasOf(cluster))],
  StartRecovery: onServer('Recover', actions.recover),
  StartRejoin: onServer('Rejoin', actions.rejoin),
  StartRebuild: (request, _, givesUp) => [`Rebuild ${request.instance}`, () => actions.rebuild(request.instance, request, givesUp)],
  StartReplication: change('StartReplication', 'Start replication of'),
  RestartReplication: change('RestartReplication', 'Restart replication of'),
  Relocate: change('Relocate', 'Move'),
  Repoint: change('Repoint', 'Fetch the relay log again on'),
  Reattach: change('Reattach', 'Reattach'),
  SkipTransaction: change('SkipTransaction', 'Skip the transaction on', { isRisky: true, text: 'This only makes the GTID sets equal. The data may still differ: compare it.' }),
  SetSemiSync: change('SetSemiSync', 'Change semi-sync of'),
  SetReadOnly: ({ instance, read_only: value }) => [`Make ${instance} ${value ? 'read-only' : 'writable'}`, () => actions.setReadOnly(instance, value)],
  Discover: onServer('Discover', actions.discover),
  ForgetMembers: onServer('Forget', actions.forget),
  DeleteServerKey: onServer('Delete the pinned key of', actions.deleteServerKey),
  ResumeCluster: ({ cluster, accept_loss: acceptsLoss }) => (acceptsLoss ? [] : [`Resume ${cluster}`, () => actions.resume(cluster)]), // Its dialog accepts no loss.
  EndDowntime: ({ instance, cluster }) => [`End the downtime of ${instance ?? aliasOf(cluster)}`, () => actions.endDowntime(instance ?? cluster)],
  SetPolicy: (request, command, givesUp) => [policyEffect(request), () => actions.setPolicy(request, command, givesUp)],
  Undrain: onServer('Undrain', actions.undrain),
  Verify: (request) => [`Verify ${request.cluster}`, () => actions.verify(request, request.cluster)],
  SetSetting: ({ value }) => [`Switch recoveries ${value}`, () => actions.switchRecoveries(value)],
};

function button({ method, body, command, givesUp }) {
  const title = `primacy ${command}`;
  const [label, action] = BUTTONS[method.split('/')[1]]?.(JSON.parse(body), title, givesUp) ?? [];
  return label && h('button', { type: 'button', class: givesUp ? 'advised gives-up' : 'advised', title, onclick: action }, shorten(label));
}

const optionView = (option, index) =>
  h(
    'div',
    { key: index, class: 'option' },
    (option.condition || index > 0) && h('p', null, prose(option.condition ? `If ${option.condition}:` : 'Or:')),
    h('ol', null, (option.steps ?? []).map(({ text, request }) => h('li', null, h('p', null, prose(capitalised(text))), request && button(request)))),
  );

/** Return options as alternatives of each other. */
export const optionsView = (options) => options.map(optionView);

export const adviceView = (advice) => advice?.options && optionsView(advice.options);
