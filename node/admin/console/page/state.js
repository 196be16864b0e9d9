// What the page knows. Views read it and say what they want; live.js fetches that. Handlers change it through change().
import { quote } from './words.js';

export const S = {
  me: undefined, // the answer of whoami; null when nobody is logged in
  now: 0, // by the node's clock
  tenant: 'default', path: ['overview'],
  site: null, // the selected linked site; null for the cluster that serves the console
  noTenantSelected: false, firstTenant: 0,
  known: new Map(), // by path: { value, problem, at }
  wanted: new Map(), // by the view that was drawn last: path and how often, milliseconds
  events: [], // the newest first
  lost: null, // since when the node does not answer
  deaf: null, // why it refuses to send events
  hasSso: false, login: { token: '', problem: null }, form: null, log: null, wantedLog: null,
  menu: false, said: '', find: '', only: 'all', sort: 'state', up: true, row: 0, top: 0, height: 900, narrow: false,
  hover: null, since: '1h', whole: '', logCursor: '', program: '', reader: false, trace: {},
};
// Effects that handlers ask for. app.js fills it.
export const io = {};
export function change(what) {
  typeof what === 'function' ? what(S) : Object.assign(S, what);
  io.draw?.();
}
export const say = (said) => () => change({ said });

export const T = (rest = '') => `v1/tenants/${encodeURIComponent(S.tenant)}${rest && '/'}${rest}`;
export const one = (kind, name, rest = '') => T(`${kind}/${encodeURIComponent(name)}${rest}`);
export const paged = (path) => `${path}${path.includes('?') ? '&' : '?'}limit=1000`;
// The last answer at a path. Events renew it; `every` is for figures that change without any.
export function get(path, every = Infinity) {
  S.wanted.set(path, Math.min(every, S.wanted.get(path) ?? Infinity));
  return S.known.get(path)?.value;
}
export const items = (path, every) => get(paged(path), every)?.items;

/** @typedef {{tenants?: string[], role?: string}} Grant */
/** @typedef {{name: string, local_name: string, state: string, error?: string, round_trip_ms?: number, created_ms: number, grant: Grant, remote_grant: Grant}} Site */

export const SITES = 'v1/sites';
/**
 * The links, without unused invitations. Their states change without events, so they are polled once there is one.
 * @returns {Site[] | undefined}
 */
export const linkedSites = () => items(SITES, S.site || items(SITES)?.length ? 5e3 : Infinity)?.filter((site) => !['invited', 'expired'].includes(site.state));
export const selectedSite = () => (S.site ? linkedSites()?.find((site) => site.name === S.site) : undefined);
export const isSiteReady = () => !S.site || (selectedSite()?.state === 'connected' && !S.noTenantSelected);
/** This cluster's name in lists from all sites, which is the one that its oldest link uses. */
export const localSiteName = () => [...linkedSites() ?? []].sort((a, b) => a.created_ms - b.created_ms)[0]?.local_name || 'local';

// A link grants access only to tenants.
export const seesCluster = () => !S.me.tenant && !S.site;
export const ALL_TENANTS = '*';
export const showsAllTenants = () => S.noTenantSelected && !!S.me && seesCluster();
export const status = () => (seesCluster() ? get('v1/status', 5e3) : undefined);
export const nodes = (every) => (seesCluster() ? items('v1/nodes', every) : undefined);
export const ownTenant = () => get(T(), seesCluster() ? Infinity : 5e3);

/** @typedef {{key?: string, code?: string, severity?: string, kind: string, name: string, reason: string, can_acknowledge?: boolean}} Alert */

/**
 * The caller's alerts, critical first. The cluster status includes the same list, which saves operators a request.
 * @returns {{items: Alert[], count: number} | undefined}
 */
export function activeAlerts() {
  if (!seesCluster()) return get('v1/alerts', 5e3);
  const cluster = status();
  return cluster && { items: cluster.unwell || [], count: cluster.unwell_count };
}

// How old this node's knowledge is, if that is worth saying.
export function staleness() {
  const answer = status() || (!seesCluster() && ownTenant());
  return answer && (answer.staleness_ms > 5e3 || status()?.writable === false) ? answer.staleness_ms : null;
}
// The problem for which something in view is not renewed, though the node answers.
export const hitch = () => S.deaf || [...S.wanted.keys()].map((path) => S.known.get(path)).find((entry) => entry?.value && entry.problem?.status >= 429)?.problem;
// The names of nodes that this one does not reach.
export const unreached = () => new Set([...(nodes() || []).filter((n) => ['down', 'unknown'].includes(n.liveness)).map((n) => n.name), ...status()?.unreachable || []]);

const ROLES = ['auditor', 'viewer', 'deployer', 'member', 'admin', 'operator'];
const covers = (held, needed) => ROLES.indexOf(held) >= ROLES.indexOf(needed);
/** The highest role that the link to the selected site allows. */
const linkRole = () => (S.site ? selectedSite()?.remote_grant.role ?? 'viewer' : 'operator');
export const may = (role) => covers(S.me.role || 'operator', role) && covers(linkRole(), role);
export const roleLabel = () => (S.site && !covers(linkRole(), S.me.role || 'operator') ? `${linkRole()} at ${S.site}` : S.me.role);
// Why something that needs this role cannot be done now, if so.
export function refusal(role = 'viewer') {
  if (!covers(linkRole(), role)) return `requires the ${role} role; the link to ${S.site} grants ${linkRole()}`;
  if (!may(role)) return `requires the ${role} role; your role is ${S.me.role}`;
  if (S.lost) return 'the node is not responding';
  if (staleness() == null) return undefined;
  const { node, voters = [] } = status() || {}, up = voters.filter((v) => v.alive).length, need = (voters.length >> 1) + 1;
  return node && up < need ? `${node} can reach only ${up} of ${voters.length} voters, and writes require ${need}` : `${S.site ? `the node at ${S.site}` : 'this node'} cannot reach the cluster leader`;
}

export const href = (path, tenant = showsAllTenants() ? ALL_TENANTS : S.tenant, site = S.site) => `#/${path.map(encodeURIComponent).join('/')}?tenant=${encodeURIComponent(tenant)}${site ? `&site=${encodeURIComponent(site)}` : ''}`;
/**
 * The flags that send a command to the selected site and tenant.
 * @type {(words: unknown[]) => unknown[]}
 */
const siteFlags = (words) => (S.site && words[0] !== 'ui' ? ['--site', S.site, ...S.tenant === 'default' || words.includes('--tenant') ? [] : ['--tenant', S.tenant]] : []);
// A command about the cluster, and one about this tenant.
export const bare = (...words) => ['smartnode', ...siteFlags(words.flat(Infinity)), ...words.flat(Infinity)].filter((w) => w != null && w !== false).map(quote).join(' ');
export const cli = (...words) => bare(S.tenant !== 'default' && ['--tenant', S.tenant], words);
