// The overview of all sites: links, workloads, multi-site deployments and standbys.
import { S, SITES, bare, get, href, items, linkedSites, localSiteName, paged, showsAllTenants } from './state.js';
import { h, answer, command, empty, missing, note, page, section, state, stateOf, table, worstFirst } from './parts.js';
import { serviceState } from './services.js';
import { LINK_STATES, siteHref } from './site-switcher.js';
import { many, span } from './words.js';

/** @typedef {import('./state.js').Site} Site */
/** @typedef {{site: string, tone: string, cells?: unknown[]}} Row */
/**
 * @typedef {object} Merged One list from all sites and several tenants.
 * @property {Row[]} rows
 * @property {Map<string, string>} missingSites the reason, by site
 * @property {string} [pending] a path that has no response yet
 */

/** Each tenant costs four requests, three of which go to every site. */
const TENANTS_MAX = 10;
const COUNTS_REFRESH_MS = 10e3;
const PROGRESS_REFRESH_MS = 3e3;
const TARGET_TONES = new Map([['deployed', 'ok'], ['deploying', 'busy'], ['pending', 'warn'], ['blocked', 'warn']]);
const ROLE_TONES = new Map([['primary', 'ok'], ['standby', 'off'], ['unconfirmed', 'warn']]);

/**
 * The selected tenant, or all tenants that a link names.
 * @type {(sites: Site[]) => string[] | undefined}
 */
function shownTenants(sites) {
  if (!showsAllTenants()) return [S.tenant];
  const shared = new Set(sites.flatMap((site) => [site.grant, site.remote_grant].flatMap((it) => it.tenants ?? [])));
  return items('v1/tenants')?.map((tenant) => tenant.name).filter((name) => shared.has(name));
}

/**
 * @param {string[]} tenants
 * @param {string} kind
 * @param {(item: object, tenant: string) => Row[]} toRows may throw, since other sites can return anything
 * @returns {Merged}
 */
function fromAllSites(tenants, kind, toRows) {
  const merged = { rows: [], missingSites: new Map() };
  for (const tenant of tenants) {
    const path = paged(`${SITES}/all/v1/tenants/${encodeURIComponent(tenant)}/${kind}`);
    const list = get(path, kind === 'site-deployments' ? PROGRESS_REFRESH_MS : COUNTS_REFRESH_MS);
    if (!list) merged.pending ||= path;
    for (const item of list?.items.filter((it) => it?.at_site) ?? []) {
      try {
        merged.rows.push(...toRows(item, tenant));
      } catch {
        merged.missingSites.set(item.at_site, 'the response has an unexpected format');
      }
    }
    for (const [site, reason] of Object.entries(list?.missing_sites ?? {})) merged.missingSites.set(site, reason);
  }
  return merged;
}

/** @type {(status: (item: object) => string[]) => (item: object) => Row[]} */
const countedRows = (status) => (item) => [{ site: item.at_site, tone: status(item)[0] }];

/**
 * A site's total, and how many of its items need attention. A site that did not respond has no total.
 * @type {(list: Merged, site: string) => unknown}
 */
function countCell(list, site) {
  if (list.pending || list.missingSites.has(site)) return note(list.pending ? '…' : 'unknown');
  const rows = list.rows.filter((row) => row.site === site);
  const unhealthy = rows.filter((row) => ['bad', 'warn', 'unknown'].includes(row.tone)).length;
  return [String(rows.length), unhealthy > 0 && note(` (${unhealthy} unhealthy)`)];
}

/** @type {(sites: Site[], machines: Merged, services: Merged) => unknown} */
function linksTable(sites, machines, services) {
  const counts = (name) => [countCell(machines, name), countCell(services, name)];
  const local = localSiteName();
  const row = (site) => {
    const [tone, explanation] = LINK_STATES.get(site.state) ?? ['unknown'];
    const { tenants = [], role } = site.remote_grant;
    const isUsable = tenants.length > 0 && S.me.role !== 'auditor';
    return [
      isUsable ? h('a', { href: siteHref(['overview'], site) }, site.name) : site.name,
      h('span', { title: site.error ?? explanation }, state(tone, site.state)),
      site.round_trip_ms != null && `${site.round_trip_ms || '<1'} ms`,
      ...(isUsable ? counts(site.name) : ['', '']),
      tenants.length ? `${role} in ${tenants.join(', ')}` : note('none'),
    ];
  };
  const own = [h('a', { href: siteHref(['overview']) }, local), note('this site'), '', ...counts(local), ''];
  const sorted = worstFirst(sites, (site) => LINK_STATES.get(site.state) ?? ['unknown']);
  return table('Sites', ['Site', 'Link', '#Round trip', '#Machines', '#Services', '~Access from here'], [own, ...sorted.map(row)]);
}

/**
 * One row for each site that a deployment is sent to.
 * @type {(item: object, tenant: string) => Row[]}
 */
function deploymentRows({ kind, name, sites, problem, at_site: site }, tenant) {
  const address = href([`${kind}s`, name], tenant, site === localSiteName() ? null : site);
  const title = ['service', 'project', 'app'].includes(kind) ? h('a', { href: address }, name) : name;
  return sites.map((target) => {
    const tone = TARGET_TONES.get(target.state) ?? 'bad';
    const mode = target.mode === 'overflow' ? `overflow: ${many(target.replicas, 'replica')}` : target.mode;
    const destination = [target.site, !['copy', 'export'].includes(mode) && note(` (${mode})`)];
    return { site, tone, cells: [title, kind, tenant, site, destination, state(tone, target.state), target.reason ?? problem] };
  });
}

/** @type {(deployments: Merged) => unknown} */
function deploymentsTable({ rows, pending }) {
  if (!rows.length) return pending ? missing(pending) : h('p.soft', 'None found.');
  const heads = ['Name', 'Kind', showsAllTenants() && 'Tenant', 'From', 'To', 'State', '~Reason'];
  return table('Multi-site deployments', heads, worstFirst(rows, (row) => [row.tone]), (row) => row.cells);
}

/** @type {(tenants: string[]) => unknown} */
function standbysTable(tenants) {
  const rows = [];
  let pending;
  for (const tenant of tenants) {
    const path = `v1/tenants/${encodeURIComponent(tenant)}/standbys`;
    const list = items(path, PROGRESS_REFRESH_MS);
    if (!list) pending ||= path;
    rows.push(...(list ?? []).map((item) => ({ tenant, item })));
  }
  if (!rows.length) return pending ? missing(pending) : h('p.soft', 'None found.');
  const status = ({ item }) => [item.problem ? 'warn' : ROLE_TONES.get(item.role) ?? 'busy', item.role];
  const row = ({ tenant, item }) => [
    h('a', { href: href(['machines', item.name], tenant) }, item.name),
    tenant, state(...status({ item })), item.site,
    item.age_ms == null ? note('unknown') : span(item.age_ms),
    item.every_ms ? span(item.every_ms) : note('on move'),
    item.problem,
  ];
  const heads = ['Name', showsAllTenants() && 'Tenant', 'Role here', 'Other site', '#Age of copy', '#Sync interval', '~Problem'];
  return table('Standbys', heads, worstFirst(rows, status), row);
}

export function sitesPage() {
  const sites = items(SITES, 5e3);
  if (!sites) return page('Sites', {}, missing(SITES));
  if (!sites.length) {
    const line = bare('site', 'invite', 'NAME', '--tenant', S.tenant);
    return page('Sites', {}, empty('No linked sites', 'A link lets tenants run workloads at another cluster.', line));
  }
  const all = shownTenants(sites);
  if (!all) return page('Sites', {}, missing('v1/tenants'));
  const tenants = all.slice(0, TENANTS_MAX);
  const machines = fromAllSites(tenants, 'machines', countedRows(stateOf));
  const services = fromAllSites(tenants, 'services', countedRows(serviceState));
  const deployments = fromAllSites(tenants, 'site-deployments', deploymentRows);
  const lists = [machines, services, deployments];
  const missingSites = new Map(lists.flatMap((list) => [...list.missingSites]));
  const failed = lists.map((list) => list.pending).find((path) => S.known.get(path)?.problem);
  const connected = linkedSites().filter((site) => site.state === 'connected').length;
  const scope = tenants.length ? `Showing ${tenants.length > 1 ? 'tenants' : 'tenant'} ${tenants.join(', ')}.` : 'No tenant is shared.';
  const more = all.length > tenants.length && ` Select a tenant to see the other ${all.length - tenants.length}.`;
  return page('Sites', { sub: [`${connected}/${many(linkedSites().length, 'link')} connected. ${scope}`, more] },
    h('div', { key: 'missing', role: 'status' },
      [...missingSites].map(([site, reason]) => answer('unknown', `No data from ${site}: `, reason)), failed && missing(failed)),
    h('section', { key: 'links' }, linksTable(sites, machines, services), command(bare('site', 'list'))),
    section('Multi-site deployments', null, deploymentsTable(deployments)),
    section('Standbys', null, standbysTable(tenants)));
}
