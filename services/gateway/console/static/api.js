/** Calls of the gateway: every RPC as JSON by the Connect protocol, and streams as lines of JSON. */

const TOKEN = 'primacy-token';

/** A call that was refused or failed; `reason` is for programs, `message` for people. */
export class CallError extends Error {
  constructor(status, answer) {
    super(answer?.message || `the gateway answered with HTTP status ${status}`);
    this.status = status;
    this.reason = answer?.details?.find((detail) => detail.debug?.reason)?.debug.reason ?? '';
  }
}

/** Take a bearer token out of the address, `#token=…&/`, where it gets into no log; keep it for this tab. */
export function takeToken() {
  const found = /^#token=([^&]+)&?(.*)$/.exec(location.hash);
  if (!found) return;
  keepToken(decodeURIComponent(found[1]));
  history.replaceState(null, '', `#${found[2]}`);
}

export const hasToken = () => sessionStorage.getItem(TOKEN) !== null;
export const forgetToken = () => sessionStorage.removeItem(TOKEN);
export const keepToken = (token) => sessionStorage.setItem(TOKEN, token);

/** The address of the same view at another gateway, which needs the same token. */
export function sameViewAt(url) {
  const token = sessionStorage.getItem(TOKEN);
  const view = location.hash.slice(1);
  return `${url}/#${token ? `token=${encodeURIComponent(token)}&` : ''}${view}`;
}

async function send(path, options) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = { 'content-type': 'application/json', ...(token ? { authorization: `Bearer ${token}` } : {}) };
  const response = await fetch(path, { ...options, headers });
  if (response.ok) return response;
  throw new CallError(response.status, await response.json().catch(() => null));
}

const PACKAGES = {
  DiscoveryService: 'discovery',
  AnalysisService: 'analysis',
  RecoveryService: 'recovery',
  ClusterService: 'recovery',
  HealthService: 'recovery',
  TopologyService: 'recovery',
  PlannedWorkService: 'recovery',
  AuditService: 'consensus',
  GroupService: 'consensus',
  RegistryService: 'consensus',
};

const pathOf = (method) => {
  const [service] = method.split('/');
  return `/primacy.${PACKAGES[service]}.v1.${method}`;
};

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
