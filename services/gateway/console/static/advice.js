/** Advice as numbered steps. A step that is a request has a button, which names its effect and opens its dialog. */

import { mayCall } from './actions.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { capitalised, clusterId, shorten, summary } from './fleet.js';
import { policyEffect } from './policy.js';
import { prose } from './show.js';

const aliasOf = (cluster) => (clusterId(cluster) ? summary(clusterId(cluster)).alias : cluster);

const onServer = (verb) => ({ instance }) => `${verb} ${instance}`;

/** By the name of a method, a function from its request to the label of its button. Others have no button. */
const LABELS = {
  Acknowledge: ({ recovery_id: id }) => (id ? 'Acknowledge the recovery' : 'Acknowledge the recoveries'),
  AcknowledgeSetback: onServer('Acknowledge the setback of'),
  StartFailover: ({ standby }) => (standby ? `Fail over to ${standby}` : 'Fail over'),
  StartSwitchover: () => 'Switch over',
  StartRecovery: onServer('Recover'),
  StartRejoin: onServer('Rejoin'),
  StartRebuild: onServer('Rebuild'),
  StartReplication: onServer('Start replication of'),
  RestartReplication: ({ instance, set_password: setsPassword }) =>
    setsPassword ? 'Set the password on all replicas' : `Restart replication of ${instance}`,
  Relocate: onServer('Move'),
  Repoint: onServer('Fetch the relay log again on'),
  Reattach: onServer('Reattach'),
  SkipTransaction: onServer('Skip the transaction on'),
  SetSemiSync: onServer('Change semi-sync of'),
  SetReadOnly: ({ instance, read_only: value }) => `Make ${instance} ${value ? 'read-only' : 'writable'}`,
  Discover: onServer('Discover'),
  ForgetMembers: onServer('Forget'),
  DeleteServerKey: onServer('Delete the pinned key of'),
  ResumeCluster: ({ cluster }) => `Resume ${aliasOf(cluster)}`,
  ForceWrites: ({ cluster }) => `Force writes in ${aliasOf(cluster)}`,
  AdoptPrimary: onServer('Adopt'),
  EndDowntime: ({ instance, cluster }) => `End the downtime of ${instance ?? aliasOf(cluster)}`,
  SetPolicy: policyEffect,
  Undrain: onServer('Undrain'),
  Verify: ({ cluster }) => `Verify ${cluster}`,
  SetSetting: ({ value }) => `Switch recoveries ${value}`,
};

/** These send a password to a server that primacy does not know. */
const RISKY = ['Discover', 'DeleteServerKey'];

function button(request) {
  const name = request.method.split('/')[1];
  const body = JSON.parse(request.body);
  const effect = LABELS[name]?.(body);
  if (!effect || !mayCall(request)) return null;
  const label = body.accept_loss ? `${effect} and accept the loss` : effect;
  const open = () => openDialog({ label, request, isRisky: RISKY.includes(name) });
  return h('button', { type: 'button', class: request.givesUp ? 'advised gives-up' : 'advised', title: `primacy ${request.command}`, onclick: open }, shorten(label));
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
