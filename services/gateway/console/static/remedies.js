/** Remedies, as whole sentences, followed by a button for each command of primacy that opens the dialog of the same action. */

import * as actions from './actions.js';
import { h } from './dom.js';
import { clusterId, get, shorten, summary } from './fleet.js';
import { href, prose } from './show.js';

const SERVER = String.raw`(\S+:\d+)`;
const NAME = String.raw`([^\s-]\S*)`;
/** The dialog asks for the reason. */
const IMPLIED = / --reason (?:"[^"]*"|\S+)/g;

const open = (...parts) => () => location.assign(href(...parts));

/** Return the entry of a command whose only argument is a server. */
const onServer = (command, label, action) => [`${command} ${SERVER}`, (name) => [`${label} ${name}`, () => action(name)]];

/** Return the entry of a command whose first argument is a server or a cluster. */
const onTarget = (pattern, label, action) => [pattern, (name, ...rest) => (name === 'fleet' || clusterId(name)) && [`${label} ${name}`, () => action(name, ...rest)]];

/**
 * Return the commands: a pattern, and a function from its groups to the label and the action of the button.
 *
 * A command with an option that no pattern has has no button: a button must not do something else than the remedy states.
 */
const commands = (cluster) => [
  ['acknowledge --all', () => ['Acknowledge all recoveries', () => actions.acknowledge({ all: true })]],
  [`acknowledge --cluster ${NAME}`, (name) => ['Acknowledge the recoveries', () => actions.acknowledge({ cluster: name })]],
  ['acknowledge ([0-9a-f-]{36})', (id) => ['Acknowledge the recovery', () => actions.acknowledge({ recovery_id: id })]],
  onServer('acknowledge --rewind', 'Acknowledge the rewind of', actions.acknowledgeRewind),
  onServer('acknowledge', 'Acknowledge the recoveries of', (name) => actions.acknowledge(actions.scopeOf(name))),
  ['cancel ([0-9a-f-]{36})', (id) => ['Cancel the recovery', () => actions.cancel(id, id)]],
  [
    `(failover|switchover)(?: ${NAME})?(?: --to ${SERVER}| --choose)?`,
    (kind, name, target) => {
      const id = clusterId(name ?? cluster);
      return id && [`${kind === 'failover' ? 'Fail over' : 'Switch over'}${target ? ` to ${target}` : ''}`, () => actions[kind](name ?? id, summary(id).alias, target)];
    },
  ],
  onServer('recover', 'Recover', actions.recover),
  onServer('rejoin', 'Rejoin', actions.rejoin),
  onServer('rebuild', 'Rebuild', actions.rebuild),
  onServer('replication reattach', 'Reattach', actions.reattach),
  onServer('replication repoint', 'Re-point', actions.repoint),
  onServer('discover', 'Discover', actions.discover),
  onServer('forget', 'Forget', actions.forget),
  onServer('server-key delete', 'Delete the pinned key of', actions.deleteServerKey),
  onServer('plan', 'Plan a failover of', actions.showPlan),
  onServer('replication start', 'Start replication of', actions.startReplication),
  onServer('replication stop', 'Stop replication of', actions.stopReplication),
  onServer('replication restart', 'Restart replication of', actions.restartReplication),
  onServer('replication skip', 'Skip the transaction on', actions.skipTransaction),
  [`replication gtid ${SERVER} on`, (name) => [`Enable GTID on ${name}`, () => actions.enableGtid(name)]],
  onServer('errant inject', 'Inject the errant GTIDs of', actions.injectEmpty),
  [`relocate ${SERVER} --below ${SERVER}`, (name, source) => [`Move ${name} below ${source}`, () => actions.relocate(name, source)]],
  [`read-only ${SERVER} (on|off)`, (name, value) => [`Make ${name} ${value === 'on' ? 'read-only' : 'writable'}`, () => actions.setReadOnly(name, value === 'on')]],
  [`semi-sync ${SERVER} --(source|replica) (on|off)`, (name, side, value) => [`Switch semi-sync ${value} at ${name}`, () => actions.setSemiSync(name, side, value)]],
  onTarget(`resume ${NAME}`, 'Resume', actions.resume),
  onTarget(`downtime begin ${NAME}`, 'Begin a downtime of', actions.beginDowntime),
  onTarget(`downtime end ${NAME}`, 'End the downtime of', actions.endDowntime),
  onTarget(`policy set ${NAME} --mode (act|advise|observe)`, 'Change the policy of', actions.setMode),
  ['setting set recoveries (on|off)', (value) => [`Switch recoveries ${value}`, () => actions.switchRecoveries(value)]],
  ['recoveries (?:show )?([0-9a-f-]{36})', (id) => ['Show the record', open('recovery', id)]],
  ['(recoveries|blockers)', (name) => [`Show the ${name}`, open('recoveries')]],
  ['consensus status|policy list|status --full', () => ['Show the group', open('group')]],
  [
    `(?:topology|status|findings|preflight|explain|errant show)(?: ${NAME})?`,
    (name = cluster) => {
      const id = clusterId(name);
      const server = get('server', name) ? name : id && summary(id).primary;
      return server && [`Show ${server}`, open('cluster', id, server)];
    },
  ],
];

function button(command, cluster) {
  for (const [pattern, describe] of commands(cluster)) {
    const match = new RegExp(`^primacy (?:${pattern})$`).exec(command.replace(IMPLIED, ''));
    const [label, action] = (match && describe(...match.slice(1))) || [];
    if (label) return h('button', { type: 'button', class: 'remedy', title: command, onclick: action }, shorten(label));
  }
  return null;
}

/** Return a remedy, whose commands stand between backticks; `cluster` completes those without an argument. */
export function remedy(text, cluster) {
  const buttons = (text?.split('`') ?? []).map((part, index) => index % 2 === 1 && button(part, cluster)).filter(Boolean);
  return [prose(text), buttons.length > 0 && h('span', { class: 'remedies' }, buttons)];
}
