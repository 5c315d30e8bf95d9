/** Routes, the frame of the page, and the feed with what happens when it breaks. */

import { call, feed, forgetToken, hasToken, keepToken, sameViewAt, takeMove, takeToken } from './api.js';
import { auditView } from './audit.js';
import { clusterView } from './cluster.js';
import { actionDialog, dialogState } from './dialog.js';
import { h, render } from './dom.js';
import { all, clusterId, fleet, shorten, stateOfVerdict, summary, take, withdrawVerdict } from './fleet.js';
import { fleetView } from './overview.js';
import { groupView } from './group.js';
import { incidentsView, incidentView } from './incidents.js';
import { preflightView } from './preflight.js';
import { recoveriesView, recoveryView } from './recoveries.js';
import { ago, enumWords, href, notFound, prose, STATES, timeText } from './show.js';
import { onChange, update } from './updates.js';

const SILENT_MS = 1_800;
const PROBE_MS = 1_000;
const AGAIN_MS = 500;
const HIDDEN_TITLE_MS = 10_000;

const connection = { heard: Date.now(), broken: null, problem: '', refusal: '' };

const LOST_DIALOGS = {
  unsent: 'Your request was not sent: open its dialog again.',
  sent: 'Your request may have started: look for it under Recoveries or Audit before you repeat it.',
};
/** The key of `LOST_DIALOGS` that applies, until the user dismisses it. */
let lostDialog;

const VIEWS = {
  '': fleetView,
  cluster: clusterView,
  incidents: incidentsView,
  incident: incidentView,
  recoveries: recoveriesView,
  recovery: recoveryView,
  preflight: preflightView,
  audit: auditView,
  group: groupView,
};

/** Return the name of the view and its arguments. An address that cannot be decoded, such as `#/%zz`, has no view. */
function route() {
  try {
    return location.hash.replace(/^#\/?/, '').split('/').map(decodeURIComponent);
  } catch {
    return ['malformed'];
  }
}

const unknownView = () => notFound(`There is no page at ${location.hash}.`);

function roleText({ name, role, clusters }) {
  return `${name} · role: ${role}${clusters.length ? `, operator of ${clusters.join(', ')}` : ''}`;
}

function page() {
  const [name, ...parts] = route();
  const view = Object.hasOwn(VIEWS, name) ? VIEWS[name] : unknownView;
  const isStranger = connection.problem === 'sign in';
  return [
    h(
      'header',
      { class: 'top' },
      h('a', { class: 'brand', href: '#/' }, 'primacy'),
      h(
        'nav',
        { 'aria-label': 'Views' },
        !isStranger && [
          link('Fleet', href(''), ['', 'cluster', 'preflight'].includes(name)),
          link('Incidents', href('incidents'), name.startsWith('incident')),
          link('Recoveries', href('recoveries'), name.startsWith('recover')),
          link('Audit', href('audit'), name === 'audit'),
          link('Group', href('group'), name === 'group'),
        ],
      ),
      fleet.caller && !isStranger && h('span', { class: 'caller' }, roleText(fleet.caller)),
      h('span', { class: 'who' }, fleet.group.node),
      hasToken() && !isStranger && h('button', { class: 'plain', type: 'button', onclick: signOut }, 'Sign out'),
      h('button', { class: 'plain theme', type: 'button', title: 'Light or dark', 'aria-label': 'Light or dark', onclick: changeTheme }, '◐'),
    ),
    h('div', { class: 'notices', role: 'status' }, notices()),
    h('main', { key: name, class: view === unknownView ? 'view' : `view ${name || 'fleet'}`, id: 'main', tabindex: -1 }, isStranger ? signIn() : view(...parts)),
    actionDialog(),
  ];
}

const TITLE_SIGNS = { good: '●', warning: '▲', critical: '■' };

/** Return the UUID of the cluster that the page shows, if any. */
const shownCluster = ([name, subject] = route()) => (name === 'cluster' ? clusterId(subject) : undefined);

function showStateInTitle(state) {
  const id = shownCluster();
  const name = id ? `${shorten(summary(id).alias)} ` : '';
  document.title = fleet.caller ? `${TITLE_SIGNS[state] ?? '○'} ${name}${STATES[state]} · primacy` : 'primacy';
}

/** A hidden page reads no feed, but its title is all that a user sees of it. */
async function refreshHiddenTitle() {
  if (!document.hidden || !fleet.caller) return;
  const id = shownCluster();
  const health = await call('HealthService/GetHealth', { cluster: id, page_size: 1 }).catch(() => null);
  const verdict = id ? health?.clusters?.[0]?.verdict : health?.fleet?.verdict;
  if (document.hidden) showStateInTitle(stateOfVerdict({ state: enumWords(verdict, 'VERDICT_') }));
}

const link = (text, to, current) => h('a', { href: to, 'aria-current': current && 'page' }, text);

function notices() {
  const { off } = fleet.group;
  return [
    connection.broken &&
      connection.problem !== 'sign in' &&
      notice('critical', `${fleet.group.node ?? 'This node'} does not respond. What you see is from ${timeText(connection.heard)}.`),
    lostDialog && notice('critical', `The node of this page stopped responding, so the page has moved to another node. ${LOST_DIALOGS[lostDialog]} `, h('button', { type: 'button', onclick: dismissLostDialog }, 'Dismiss')),
    off && notice('warning', `Automatic recoveries are off, since ${ago(off.since)}${off.by ? ` by ${off.by}` : ''}${off.reason ? `: ${off.reason}` : ''}.`),
    fleet.starting !== null && notice('warning', `Discovery has just started: ${fleet.starting} servers are still to be read.`),
    all('silent').map(([service, problem]) => notice('warning', `The ${service} service of this node does not respond: ${problem}`)),
  ];
}

const notice = (state, text, button) => h('p', { key: text.slice(0, 40), class: `notice ${state}` }, text, button);

function dismissLostDialog() {
  lostDialog = undefined;
  update();
}

const signIn = () =>
  h(
    'form',
    {
      class: 'sign-in',
      onsubmit: (event) => {
        event.preventDefault();
        keepToken(new FormData(event.target).get('token').trim());
        location.reload();
      },
    },
    h('h1', null, 'Sign in'),
    h('label', { for: 'token' }, 'Token'),
    h('input', { id: 'token', name: 'token', type: 'password', autocomplete: 'off', required: true }),
    connection.refusal && h('p', { class: 'error', role: 'alert' }, connection.refusal),
    h('button', { class: 'primary' }, 'Sign in'),
    h('p', { class: 'quiet' }, prose('`primacy access token create` makes a token. With a client certificate in your browser, you need none.')),
  );

/** Reloading also drops all that the page has read. */
function signOut() {
  forgetToken();
  location.reload();
}

function changeTheme() {
  const dark = matchMedia('(prefers-color-scheme: dark)').matches;
  const now = document.documentElement.dataset.theme ?? (dark ? 'dark' : 'light');
  setTheme(now === 'dark' ? 'light' : 'dark');
}

function setTheme(theme) {
  if (!theme) return;
  document.documentElement.dataset.theme = theme;
  localStorage.setItem('primacy-theme', theme);
}

/** Read the feed for ever. A hidden page lets go of it: a browser has six connections for all pages of a host. */
async function listen() {
  for (;;) {
    if (document.hidden) await new Promise((resolve) => document.addEventListener('visibilitychange', resolve, { once: true }));
    const ending = new AbortController();
    let last = Date.now();
    const watch = setInterval(() => {
      if (document.hidden || Date.now() - last > SILENT_MS) ending.abort();
    }, 200);
    try {
      for await (const line of feed(ending.signal)) {
        last = connection.heard = Date.now();
        connection.broken = null;
        connection.problem = '';
        if (take(line)) update();
      }
    } catch (error) {
      connection.problem = [401, 429].includes(error.status) ? 'sign in' : '';
      connection.refusal = hasToken() ? error.message : '';
    }
    clearInterval(watch);
    withdrawVerdict('this page is not connected to a node');
    update();
    if (document.hidden) continue;
    connection.broken ??= Date.now();
    update();
    if (connection.problem !== 'sign in') await goOnElsewhere();
    await new Promise((resolve) => setTimeout(resolve, connection.problem ? 5 * AGAIN_MS : AGAIN_MS));
  }
}

/** Show the same view at the first other node that responds, if this one does not. */
async function goOnElsewhere() {
  if (!fleet.peers.length || (await responds(location.origin))) return;
  const found = await Promise.any(fleet.peers.map(async (url) => ((await responds(url)) ? url : Promise.reject()))).catch(() => null);
  if (found) location.replace(sameViewAt(found, dialogState()));
}

const responds = (url) =>
  fetch(`${url}/health`, { mode: 'no-cors', signal: AbortSignal.timeout(PROBE_MS) }).then(
    () => true,
    () => false,
  );

takeToken();
lostDialog = takeMove();
setTheme(localStorage.getItem('primacy-theme'));
onChange(() => {
  render(document.body, ...page());
  const id = shownCluster();
  showStateInTitle(id ? summary(id).state : stateOfVerdict(fleet.verdict));
});
setInterval(refreshHiddenTitle, HIDDEN_TITLE_MS);
addEventListener('hashchange', () => {
  if (takeToken()) location.reload();
  update();
  document.querySelector('main')?.focus({ preventScroll: true });
  scrollTo(0, 0);
});
setInterval(update, 1_000);
update();
listen();
