// Requests to the node that has served the page, and the session in which they are made.
// The key in the browser's storage is half of a session. It opens nothing without the cookie, which no script can read.
import { parseUntrusted } from './dom.js';
import { sitePath } from './site-paths.js';

const KEY = `session ${location.pathname.replace(/[^/]*$/, '').replace(/console\/$/, '')}`;
let own = null; // where a browser has no storage
export const kept = (name) => { try { return localStorage.getItem(name); } catch { return null; } };
export const keep = (name, value) => { try { value ? localStorage.setItem(name, value) : localStorage.removeItem(name); } catch { /* see `own` */ } };
export const key = () => kept(KEY) || own;
export const node = { ahead: 0, tenant: null, site: null, onAnswer: () => {}, onSilence: () => {}, onLoggedOut: () => {} };

const SILENT = { code: 'silent', detail: 'The node is not responding' };
const PATIENCE = 10e3;

/** Ends the reads of the selected site. Those of an unresponsive site would use up the browser's connections. */
let siteReads = new AbortController();
/** @param {string | null} site the site that receives later requests */
export function selectSite(site) {
  siteReads.abort();
  siteReads = new AbortController();
  node.site = site;
}

/** @type {(site: string, what: string) => object} */
const siteProblem = (site, what) => ({ code: 'site-failed', status: 504, detail: `Site ${site} ${what}` });

// Resolves to the response, or rejects with a problem.
export async function open(method, path, { body, headers, signal: given, site = node.site, tenant = node.tenant } = {}) {
  const target = sitePath(site, path), isRemote = target !== path;
  // Paths contain ids from the site's responses, and dot segments in those could address this cluster.
  if (isRemote && !new URL(target, location.href).href.startsWith(new URL(sitePath(site, 'v1/'), location.href).href)) throw siteProblem(site, 'returned an invalid id');
  const signal = AbortSignal.any([given, isRemote && method === 'GET' && siteReads.signal].filter(Boolean));
  const late = new AbortController(), timer = setTimeout(() => late.abort(), method === 'GET' ? PATIENCE : 130e3), shown = key();
  const all = { 'Smartnode-Session': shown || '', ...tenant && { 'Smartnode-Tenant': encodeURIComponent(tenant) },
    ...body && { 'Content-Type': 'application/json' }, ...headers };
  const asked = { method, headers: all, body: body && JSON.stringify(body), cache: 'no-store', signal: AbortSignal.any([late.signal, signal]) };
  const response = await fetch(target, asked).catch(() => null).finally(() => clearTimeout(timer));
  const problem = response?.ok ? null : await response?.text().then(parseUntrusted).catch(() => null);
  if (!response?.ok && !problem?.code) { // no answer, or that of a proxy
    if (isRemote && (response || late.signal.aborted)) throw siteProblem(site, response ? 'returned an invalid response' : 'is not responding');
    if (!signal.aborted) node.onSilence();
    throw SILENT;
  }
  const ahead = Date.parse(response.headers.get('Date')) + 500 - Date.now();
  node.ahead = Math.abs(ahead) > 2e3 ? ahead : 0;
  node.onAnswer();
  if (response.status === 401 && !isRemote && !headers?.Authorization && shown === key()) node.onLoggedOut(problem);
  const voter = response.status === 421 && !isRemote && response.headers.get('Location'); // a load balancer has selected a worker
  if (voter && voter.startsWith('https://')) location.assign(new URL(voter).origin + '/' + location.hash);
  if (problem) throw problem;
  return response;
}

export async function ask(method, path, options) {
  const parse = sitePath(options?.site ?? node.site, path).startsWith('v1/sites/') ? parseUntrusted : JSON.parse;
  const response = await open(method, path, options), text = await response.text().catch(() => { throw SILENT; });
  const body = text ? parse(text) : {}, unconfirmed = pendingRevocation(response.headers);
  return unconfirmed ? Object.assign(body ?? {}, { unconfirmed }) : body;
}

/**
 * The nodes that have not confirmed a revocation. Tenants receive no names. `until` is 0 if there is no deadline.
 * @type {(headers: Headers) => {count: number, nodes: string | null, until: number} | null}
 */
function pendingRevocation(headers) {
  const count = Number(headers.get('Smartnode-Unconfirmed-Count'));
  return count ? { count, nodes: headers.get('Smartnode-Unconfirmed-Nodes'), until: Number(headers.get('Smartnode-Accepted-Until-Ms')) } : null;
}

// Gives `take` the lines of a stream as they come.
export async function follow(path, options, take) {
  const response = await open('GET', path, options), reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  take([], response.headers);
  for (let rest = ''; ;) {
    const { value, done } = await reader.read().catch(() => { throw SILENT; });
    if (done) return;
    const lines = (rest + value).split('\n');
    rest = lines.pop();
    take(lines);
  }
}

let leaving; // its answer removes the cookie, which must not be the next one
export async function logIn(secret) {
  await leaving;
  if (/[^!-~]/.test(secret)) throw { detail: 'Invalid token: it contains spaces or special characters. Copy it again.' };
  keep(KEY, own = (await ask('POST', 'v1/session', { headers: { Authorization: `Bearer ${secret}` } })).key);
}
// A login at the provider. This tab alone remembers it, so any voter can finish it.
const SSO = 'login', here = () => location.origin + location.pathname;
export async function beginSso() {
  const { url, verifier, state } = await ask('POST', 'v1/login/begin', { body: { redirect_uri: here() } });
  sessionStorage.setItem(SSO, JSON.stringify({ verifier, state, hash: location.hash }));
  location.assign(url);
}
/**
 * Starts a session if the provider has just redirected the browser here.
 * @returns {Promise<void> | null} null on any other page load
 */
export function finishSso() {
  const query = new URLSearchParams(location.search);
  if (!query.has('state')) return null;
  const { verifier, state, hash } = JSON.parse(sessionStorage.getItem(SSO)) || {}, code = query.get('code');
  sessionStorage.removeItem(SSO);
  history.replaceState(null, '', location.pathname + (hash || ''));
  const finish = async () => {
    if (key() && await ask('GET', 'v1/whoami').catch(() => null)) return; // another tab has logged in
    if (state !== query.get('state')) throw { detail: 'This login has expired. Log in again.' };
    const error = [query.get('error') || 'no authorization code', query.get('error_description')].filter(Boolean).join(': ');
    if (!code) throw { detail: `Login refused: the provider returned ${error.slice(0, 300)}` };
    await logIn((await ask('POST', 'v1/login/finish', { body: { verifier, code, redirect_uri: here() } })).token);
  };
  // Concurrent tabs could otherwise store the cookie of one session with the key of another.
  return navigator.locks ? navigator.locks.request(KEY, finish) : finish();
}
// Without its key the session is of no use, also if the node does not answer.
export function logOut() {
  leaving = ask('DELETE', 'v1/session').catch(() => {});
  keep(KEY, own = null);
}
// All tabs of a browser share one session.
export const onOtherLogin = (then) => addEventListener('storage', (e) => { if (e.key === KEY) { own = null; then(); } });
