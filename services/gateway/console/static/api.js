/** Calls of the gateway: every RPC as JSON by the Connect protocol, and streams as lines of JSON. */

const TOKEN = 'primacy-token';

/** A call that was refused or failed; `reason` is for programs, `message` for people. The status 0 means no response. */
export class CallError extends Error {
  constructor(status, answer) {
    super(answer?.message || `the gateway answered with HTTP status ${status}`);
    this.status = status;
    this.reason = answer?.details?.find((detail) => detail.debug?.reason)?.debug.reason ?? '';
  }
}

/** Take a bearer token out of the address, `#token=…&/`, where it gets into no log; keep it for this tab. Return whether there was one. */
export function takeToken() {
  const [, token, view] = /^#(token=[^&]+)&?(.*)$/.exec(location.hash) ?? [];
  if (!token) return false;
  keepToken(new URLSearchParams(token).get('token'));
  history.replaceState(null, '', `#${view}`);
  return true;
}

export const hasToken = () => sessionStorage.getItem(TOKEN) !== null;
export const forgetToken = () => sessionStorage.removeItem(TOKEN);
export const keepToken = (token) => sessionStorage.setItem(TOKEN, token);

/** Return the address of the same view at another gateway, which needs the same token. See `takeMove` for `dialog`. */
export function sameViewAt(url, dialog) {
  const token = sessionStorage.getItem(TOKEN);
  const view = location.hash.slice(1);
  return `${url}/#${token ? `token=${encodeURIComponent(token)}&` : ''}${dialog ? `dialog=${dialog}&` : ''}${view}`;
}

/** Take the state of the dialog that was open at the former gateway out of the address: `unsent`, `sent` or undefined. */
export function takeMove() {
  const [, dialog, view] = /^#dialog=(unsent|sent)&(.*)$/.exec(location.hash) ?? [];
  if (dialog) history.replaceState(null, '', `#${view}`);
  return dialog;
}

async function send(path, options) {
  const token = sessionStorage.getItem(TOKEN);
  if (/[^ -~]/.test(token ?? '')) throw new CallError(401, { message: 'this is no token: it has a character that tokens never have. Copy it again' });
  const headers = { 'content-type': 'application/json', ...(token ? { authorization: `Bearer ${token}` } : {}) };
  const response = await fetch(path, { ...options, headers }).catch(() => {
    throw new CallError(0, { message: 'this node does not respond' });
  });
  if (response.ok) return response;
  throw new CallError(response.status, await response.json().catch(() => null));
}

const PACKAGES = {
  DiscoveryService: 'discovery',
  AnalysisService: 'analysis',
  RecoveryService: 'recovery',
  ClusterService: 'recovery',
  HealthService: 'recovery',
  IncidentService: 'recovery',
  TopologyService: 'recovery',
  PlannedWorkService: 'recovery',
  AuditService: 'consensus',
  GroupService: 'consensus',
  RegistryService: 'consensus',
};

/** Return the name of a method as advice and actions have it: `primacy.discovery.v1.DiscoveryService/Discover`. */
export const fullName = (method) => (method.startsWith('primacy.') ? method : `primacy.${PACKAGES[method.split('/')[0]]}.v1.${method}`);

const pathOf = (method) => `/${fullName(method)}`;

/** Return the response to a call such as `DiscoveryService/GetCluster`. */
export async function call(method, request = {}, signal = undefined) {
  const response = await send(pathOf(method), { method: 'POST', body: JSON.stringify(request), signal });
  return response.json();
}

/** Yield the messages of a streaming call. */
export async function* stream(method, request, signal) {
  const response = await send(pathOf(method), { method: 'POST', body: JSON.stringify(request), signal });
  for await (const message of lines(response)) {
    if (message.error) throw new CallError(response.status, message.error);
    yield message;
  }
}

/** Yield the lines of the console's feed. */
export async function* feed(signal) {
  yield* lines(await send('/console/feed', { signal }));
}

async function* lines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const parts = (rest + value).split('\n');
    rest = parts.pop();
    for (const part of parts) if (part) yield JSON.parse(part);
  }
}
