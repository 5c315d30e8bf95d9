/** The buttons for requests. The service lists which ones fit a cluster, a server or a recovery, for this caller. */

import { call, fullName } from './api.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { fleet, shorten } from './fleet.js';
import { answerTo } from './updates.js';

const REFRESH_MS = 2_000;
const ROLE_REFRESH_MS = 60_000;

function listActions(subject, refreshMs) {
  return answerTo(`actions ${refreshMs} ${JSON.stringify(subject)}`, Math.floor(Date.now() / refreshMs), () => call('RecoveryService/ListActions', subject));
}

/** Return whether the caller may make a request. Only the service knows the clusters of an operator who is limited to some. */
export function mayCall({ method, body = '{}' }) {
  if (fleet.methods[fullName(method)]?.isAllowed) return true;
  if (!fleet.caller?.clusters.length) return false;
  const { instance, cluster, recovery_id } = JSON.parse(body);
  const subject = instance ? { instance } : cluster ? { cluster } : { recovery_id };
  return Boolean(listActions(subject, ROLE_REFRESH_MS).value?.allowedMethods?.includes(fullName(method)));
}

/** Return a button for a request that is about the whole fleet, if the caller may make it. */
export function fleetButton(label, action) {
  return mayCall(action.request) && h('button', { type: 'button', onclick: () => openDialog({ label, ...action }) }, `${label} …`);
}

/**
 * Return a control for each action that is possible now.
 *
 * @param {object} subject - A request of `ListActions`, such as `{instance: 'db1:3306'}`.
 * @param {string} name - The subject, for the titles of dialogs.
 */
export function actionControls(subject, name) {
  const { value, error } = listActions(subject, REFRESH_MS);
  if (error) return h('span', { class: 'quiet' }, `No action is available: ${error.message}`);
  return value?.actions?.map((action) => control({ ...action, title: `${action.label}: ${name}` }, name));
}

function control(action, name) {
  const { label, request, input, choices = [] } = action;
  if (input !== 'source') return h('button', { key: label, type: 'button', onclick: () => openDialog(action) }, `${label} …`);
  // The same as dragging, for keyboards, fingers and screen readers.
  const choose = ({ target: select }) => {
    const source = select.value;
    select.selectedIndex = 0;
    if (source) openDialog({ ...action, input: undefined, request: { ...request, body: JSON.stringify({ ...JSON.parse(request.body), source }) } });
  };
  return h(
    'select',
    { key: label, 'aria-label': `Move ${name} below another server`, onchange: choose },
    h('option', { value: '' }, 'Move below …'),
    choices.map((source) => h('option', { key: source, value: source }, shorten(source))),
  );
}
