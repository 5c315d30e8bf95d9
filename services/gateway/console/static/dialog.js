/** The dialog of every request: its plan as the service describes it, a confirmation of that plan, then the steps as they happen. */

import { call, fullName, stream } from './api.js';
import { h } from './dom.js';
import { clusterId, fleet, get, shorten } from './fleet.js';
import { candidates, consequence, impactView, recordedLoss, stepList } from './plan.js';
import { href, mark, plural, prose } from './show.js';
import { askAgain, update } from './updates.js';

/** What requests do that have no plan, or more than their plans state, by the name of their method. */
const EFFECTS = {
  AcknowledgeSetback: 'Compare the data first: positions no longer show which servers have other rows.',
  BeginDowntime: 'It stays monitored, but is not recovered automatically meanwhile.',
  DeleteServerKey: 'The server at this address then gets the password of recovery. Continue only if you know why its key has changed.',
  Discover: 'primacy will log in to this server with its MySQL accounts. Continue only if the server is yours.',
  StartFailover: 'It ignores downtimes and the failover cooldown. If the primary is healthy, use a switchover.',
  Undrain: 'Returns the server to service when it has caught up.',
  Verify: 'Compares rows and definitions with the primary. It only reads, and takes no locks.',
};

/** By the name of a field that the operator fills in: its label, the properties of its input, and its value in the request. */
const INPUTS = {
  duration: ['Hours', { type: 'number', min: 0.25, max: 8760, step: 0.25, initial: 2 }, (hours) => `${Math.round(hours * 3_600)}s`],
  instance: ['Any of its servers', { placeholder: 'host:3306' }, (text) => text.trim()],
};

/** The reasons of errors after which the operator must see another plan. */
const OUTDATED = ['PLAN_CHANGED', 'EPOCH_CHANGED', 'LOSS_NOT_ACCEPTED'];
const WATCH_AGAIN_MS = 100;

/** What the dialog shows; null = it is closed. Its `phase` is planning, refused, asking, sending, running or ended. */
let current = null;

const element = () => document.getElementById('action');
const nameOf = ({ method }) => method.split('/')[1];

/**
 * Open the dialog.
 *
 * @param {object} action
 * @param {{method: string, body?: string, givesUp?: string}} action.request - As in advice.
 * @param {string} action.label - The text of the button that confirms it.
 * @param {string} [action.title] - Shown unless there is a plan with a headline.
 * @param {string} [action.input] - A key of `INPUTS`.
 * @param {string} [action.text] - What a request without a plan does.
 * @param {boolean} [action.isRisky]
 */
export function openDialog({ request, ...action }) {
  if (current) return;
  const method = fullName(request.method);
  const fields = fleet.methods[method]?.fields ?? [];
  // A method that changes nothing, such as `Plan`, has no entry.
  const body = JSON.parse(request.body ?? '{}');
  const isReadOnly = !fleet.methods[method] || body.validate_only;
  current = { ...action, method, body, givesUp: request.givesUp, fields, isReadOnly, id: uuid(), typed: {}, phase: 'asking' };
  history.pushState({ hasDialog: true }, '');
  element().showModal();
  loadPlan(current);
}

/** The dialog has its own entry in the history, so that Back closes it instead of leaving the page below it. */
function close() {
  if (!current || current.isClosing) return;
  current.isClosing = true;
  history.back();
}

function discard() {
  current?.watching?.abort();
  current = null;
  element()?.close();
  update();
}

addEventListener('popstate', discard);

/** Return `sent` if the request of the open dialog may have started, `unsent` if not, and nothing if no result is awaited. */
export function dialogState() {
  if (!current || current.phase === 'ended') return undefined;
  return current.maybeStarted ? 'sent' : 'unsent';
}

/** Browsers have `randomUUID` only on loopback and with TLS. */
function uuid() {
  const bytes = crypto.getRandomValues(new Uint8Array(16));
  bytes[6] = (bytes[6] & 0x0f) | 0x40;
  bytes[8] = (bytes[8] & 0x3f) | 0x80;
  const text = [...bytes].map((byte) => byte.toString(16).padStart(2, '0')).join('');
  return text.replace(/^(.{8})(.{4})(.{4})(.{4})(.{12})$/, '$1-$2-$3-$4-$5');
}

function change(dialog, state) {
  Object.assign(dialog, state);
  update();
}

/** Return the part of a response that has the `impact`. */
const planIn = (response) => response.plan ?? response.change ?? response.progress ?? response.declaration ?? response;

async function loadPlan(dialog) {
  const { method, body, fields, isReadOnly } = dialog;
  // The dialog may stay open during a failover: its request is only for the primary that the page shows now.
  dialog.epoch = get('primary', clusterId(body.cluster ?? body.instance))?.epoch;
  if (!isReadOnly && !fields.includes('confirmed')) return update();
  change(dialog, { phase: 'planning', plan: undefined });
  try {
    const plan = planIn(await call(method, isReadOnly ? body : { ...body, validate_only: true }));
    change(dialog, plan.refusal ? { phase: 'refused', plan, problem: plan.refusalReason } : { phase: 'asking', plan });
  } catch (error) {
    change(dialog, { phase: 'refused', problem: error.message });
  }
}

function buildRequest({ body, fields, input, typed, id, epoch, plan }) {
  const common = { request_id: id, owner: fleet.caller?.name, reason: typed.reason, expected_epoch: epoch, confirmed: plan?.impact };
  return { ...body, ...Object.fromEntries(fields.map((name) => [name, common[name]])), ...(input && { [input]: INPUTS[input][2](typed[input]) }) };
}

async function confirm(event) {
  event.preventDefault();
  const dialog = current;
  if (dialog?.phase !== 'asking') return;
  const typed = Object.fromEntries(new FormData(event.target));
  // A repeated request keeps its id, so that it runs once even if only the response was lost.
  if (dialog.input && typed[dialog.input] !== dialog.typed[dialog.input]) dialog.id = uuid();
  change(dialog, { phase: 'sending', maybeStarted: true, typed, problem: '', isOutdated: false, watching: new AbortController() });
  try {
    await run(dialog, buildRequest(dialog));
  } catch (error) {
    // The record tells the result of a change that has started, also if its call fails.
    if (!dialog.record) showError(dialog, error);
  }
  askAgain();
}

function showError(dialog, { message, reason, status }) {
  dialog.watching.abort();
  const isRepeatable = status === 0 && dialog.fields.includes('request_id');
  const problem = isRepeatable ? `${message}, so the request may have started. Confirming it again does not run it twice.` : message;
  change(dialog, { phase: 'asking', problem, isOutdated: OUTDATED.includes(reason) });
  if (!dialog.isOutdated) return;
  // A second press of Enter must not confirm a plan that was never read.
  element().querySelector('.scrolls')?.focus();
  loadPlan(dialog);
}

async function run(dialog, request) {
  const { method } = dialog;
  // The call of a topology change returns only at its end.
  if (method.includes('.TopologyService/')) watch(dialog, dialog.id);
  let response = await call(method, request);
  const effects = [];
  const onClose = nameOf(dialog) === 'Drain' ? 'If you close this dialog, the drain continues, but starts no further switchover.' : 'Keep this dialog open. If you close it, start the action again to continue.';
  // Each call of planned work does what is possible within some seconds.
  while (response.progress && !response.progress.done && current === dialog) {
    effects.push(...(response.progress.effects ?? []));
    const waiting = [`Waiting: ${response.progress.waitsFor ?? 'the next step'}`, onClose];
    change(dialog, { phase: 'running', notes: [...effects, ...waiting] });
    response = await call(method, request);
  }
  const recoveryId = response.recovery?.recoveryId ?? response.change?.recoveryId;
  if (recoveryId) {
    if (response.recovery) watch(dialog, recoveryId);
    if (dialog.phase === 'sending') change(dialog, { phase: 'running' });
    return;
  }
  dialog.watching.abort();
  change(dialog, { phase: 'ended', result: ['good', 'Done.'], notes: [...effects, ...notesOf(dialog, response)] });
}

function notesOf(dialog, response) {
  if (nameOf(dialog) === 'Verify') return ['The comparison has started. The page of the cluster shows its result under "Verified rows".'];
  if (nameOf(dialog) === 'Discover') {
    const { found = [], refused = [] } = response;
    return [`Found ${plural(found.length, 'server')}: ${found.join(', ')}.`, ...refused.map(({ endpoint, reason }) => `${endpoint} was not added: ${reason}`)];
  }
  const { impact, effects = [] } = planIn(response);
  return impact?.changesNothing ? [impact.headline] : effects;
}

/** Follow a record until it ends. It appears a moment after its request. */
async function watch(dialog, recoveryId) {
  const { signal } = dialog.watching;
  while (!signal.aborted) {
    try {
      for await (const { recovery: record } of stream('RecoveryService/WatchRecovery', { recovery_id: recoveryId, view: 'RECOVERY_VIEW_FULL' }, signal)) {
        if (!record) continue;
        change(dialog, record.endTime ? { record, phase: 'ended', result: resultOf(dialog, record) } : { record, phase: 'running' });
        if (record.endTime) return askAgain();
      }
    } catch {
      // Not registered yet, or this node has lost its peers; the next attempt tells.
    }
    await new Promise((resolve) => setTimeout(resolve, WATCH_AGAIN_MS));
  }
}

/** Return the state and the text that end the dialog of a recovery. */
function resultOf(dialog, { state, error, narrative = {} }) {
  if (state === 'STATE_SUCCEEDED' && nameOf(dialog) !== 'CancelRecovery') return ['good', 'Done.'];
  return [state === 'STATE_FAILED' ? 'critical' : 'warning', `${narrative.conclusion}${error ? `: ${error}` : '.'}`];
}

/** Return the dialog, which is always there and mostly closed. */
export function actionDialog() {
  const cancel = (event) => {
    event.preventDefault();
    close();
  };
  // Browsers close a dialog at the second Escape, whatever the page does.
  const closed = () => element().open || close();
  return h('dialog', { id: 'action', 'aria-labelledby': 'action-title', oncancel: cancel, onclose: closed }, current && content(current));
}

/** The second click of a double click may hit a button that has just appeared under the pointer. */
const singleClick = (work) => (event) => (event.detail > 1 ? event.preventDefault() : work?.(event));

/** Only the middle part scrolls, so that the reason and the buttons stay in sight. */
function content(dialog) {
  const { phase, plan, isReadOnly, record } = dialog;
  const hasStarted = ['running', 'ended'].includes(phase);
  const isAsking = ['asking', 'sending'].includes(phase) && !isReadOnly && !plan?.impact?.changesNothing;
  const planAgain = () => {
    dialog.problem = '';
    loadPlan(dialog);
  };
  const showRecord = (event) => {
    event.preventDefault();
    location.replace(event.currentTarget.href);
    discard();
  };
  return [
    h('h2', { id: 'action-title' }, prose(plan?.impact?.headline ?? dialog.title ?? dialog.label)),
    // In front of the part that scrolls, which may be far from its top.
    !hasStarted && dialog.problem && problemView(dialog),
    h('div', { key: 'body', class: 'scrolls', tabindex: 0 }, hasStarted ? progress(dialog) : planView(dialog)),
    isAsking
      ? form(dialog)
      : h(
          'footer',
          null,
          record && h('a', { href: href('recovery', record.recoveryId), onclick: showRecord }, 'The record'),
          phase === 'refused' && h('button', { type: 'button', onclick: singleClick(planAgain) }, 'Plan again'),
          closeButton(),
        ),
  ];
}

function problemView({ phase, problem, isOutdated }) {
  const lead = phase === 'refused' ? 'Not possible. ' : isOutdated ? 'Refused: ' : '';
  return h('p', { class: 'notice critical', role: 'alert' }, h('b', null, lead), prose(problem));
}

const WARNING = 'warning: ';

const notesView = (notes = []) =>
  notes.map((note) => (note.startsWith(WARNING) ? h('p', { class: 'risk' }, mark('warning'), ' ', prose(note.slice(WARNING.length))) : h('p', { class: 'risk quiet' }, prose(note))));

function planView(dialog) {
  const { phase, plan, givesUp } = dialog;
  if (phase === 'planning') return h('p', { class: 'quiet', role: 'status' }, 'Planning …');
  const text = dialog.text ?? EFFECTS[nameOf(dialog)];
  const effect = phase !== 'refused' && text && h('p', { class: 'risk' }, text);
  if (!plan) return phase !== 'refused' && [givesUp && consequence('warning', '', `This gives up ${givesUp}.`), effect];
  const { impact, notes = [], effects = [], leftOut = [], steps } = plan;
  const details = [...notes, ...leftOut.map(({ instance, reason }) => `${instance} stays as it is: ${reason}`)];
  return [
    impactView(impact ?? {}),
    effect,
    notesView(details.filter((detail) => !impact?.warnings?.includes(detail))),
    candidates(plan.candidates ?? []),
    (steps || effects.length > 0) && [h('h3', null, 'What will be done'), notesView(effects), stepList(steps ?? [])],
  ];
}

function form(dialog) {
  const { phase, plan, fields, input, typed, isRisky, givesUp } = dialog;
  // "Cancel" alone would seem to dismiss the dialog.
  const label = nameOf(dialog) === 'CancelRecovery' ? 'Cancel the recovery' : dialog.label;
  const field = (name, text, properties) => [
    h('label', { for: name }, text),
    h('input', { id: name, name, required: true, autocomplete: 'off', ...properties, initial: typed[name] ?? properties.initial ?? '' }),
  ];
  // The pause of a promotion ends by itself.
  const isDangerous = isRisky || (plan ? plan.impact?.givesUp?.some(({ kind }) => kind !== 'KIND_WRITES' || !plan.impact.primaryChanges) : givesUp);
  return h(
    'form',
    { key: 'form', onsubmit: confirm },
    input && field(input, ...INPUTS[input]),
    fields.includes('reason') && field('reason', 'Reason, for the record', { maxlength: 500, pattern: '.*\\S.*' }),
    h('footer', null, closeButton(), h('button', { class: isDangerous ? 'primary danger' : 'primary', disabled: phase === 'sending', onclick: singleClick() }, shorten(label))),
  );
}

const closeButton = () => h('button', { type: 'button', onclick: singleClick(close) }, 'Close');

function progress({ phase, result, notes, record }) {
  const [state, text] = phase === 'ended' ? result : ['working', 'Working …'];
  return [
    h('p', { class: `result ${state}`, role: 'status' }, mark(state, ''), ' ', prose(text)),
    notesView(notes),
    record?.endTime && recordedLoss(record),
    record && stepList(record.steps ?? [], record),
  ];
}
