// Resource lists across tenants, the default view for operators and auditors.
import { S, change, href, items, showsAllTenants, unreached } from './state.js';
import { h, action, acts, age, find, matches, missing, note, onNode, page } from './parts.js';
import { state, stateOf, table, worstFirst } from './parts.js';
import { appState } from './apps.js';
import { externalLink } from './links.js';
import { projectState } from './projects.js';
import { serviceState } from './services.js';
import { volumeState } from './volumes.js';
import { bytes, imageOf } from './words.js';

/** Each tenant costs one request. */
const TENANTS_PER_PAGE = 50;
const REFRESH_MS = 15e3;

/**
 * @typedef {object} List
 * @property {string[]} heads the name column, then the columns of `cells`
 * @property {(item: object) => unknown[]} cells
 * @property {(item: object, unreachable: Set<string>) => string[]} [status] tone and label
 * @property {boolean} [hasDetails] whether each item has its own page
 */

/** @type {Map<string, List>} */
const LISTS = new Map(Object.entries({
  machines: {
    heads: ['Machine', 'Node', '#Memory', 'Image'],
    cells: (it) => [onNode(it.placement?.node), bytes(it.status.memory_bytes), imageOf(it)],
    status: stateOf,
    hasDetails: true,
  },
  services: {
    heads: ['Service', 'Image'],
    cells: (it) => [imageOf(it, it.spec.machine)],
    status: serviceState,
    hasDetails: true,
  },
  projects: {
    heads: ['Project', '#Services'],
    cells: (it) => [it.services.length],
    status: projectState,
    hasDetails: true,
  },
  apps: { heads: ['App'], cells: () => [], status: appState, hasDetails: true },
  volumes: {
    heads: ['Volume', '#Size', 'Node'],
    cells: (it) => [bytes(it.size_bytes), onNode(it.node)],
    status: volumeState,
    hasDetails: true,
  },
  networks: { heads: ['Network', 'Subnets'], cells: (it) => [it.subnets.join(', ')], hasDetails: true },
  domains: { heads: ['Domain', '#Machines'], cells: (it) => [it.machines.length] },
  images: { heads: ['Image', '#Size', 'Age'], cells: (it) => [bytes(it.size_bytes), age(it.created_ms)] },
  secrets: { heads: ['Secret', 'Updated'], cells: (it) => [age(it.changed_ms, ' ago')] },
  people: { heads: ['Member', 'Role'], cells: (it) => [it.role] },
}));

/** @type {(path: string[], tenant: string, label?: string) => object} */
const linkInto = (path, tenant, label = tenant) => h('a', { href: href(path, tenant) }, label);

/** @type {(first: number, total: number) => object | false} */
function pager(first, total) {
  const end = Math.min(first + TENANTS_PER_PAGE, total);
  return total > TENANTS_PER_PAGE && acts(
    note(`Tenants ${first + 1} to ${end} of ${total}`),
    first > 0 && action('Previous', '', () => change({ firstTenant: first - TENANTS_PER_PAGE })),
    end < total && action('Next', '', () => change({ firstTenant: end })));
}

/** The tenants to combine. Undefined if one is selected, or if `default` is the only one. */
function combinedTenants() {
  const tenants = showsAllTenants() ? items('v1/tenants') : undefined;
  return tenants?.some((tenant) => tenant.name !== S.tenant) ? tenants : undefined;
}

/**
 * One table with the resources of all tenants, or undefined if the single-tenant view applies.
 * @param {string} kind
 * @param {string} title
 * @param {string} [query] appended to each request
 */
export function allTenantsTable(kind, title, query = '') {
  const tenants = combinedTenants()?.filter((it) => kind !== 'machines' || it.used?.machines);
  if (!tenants) return undefined;
  const { heads: [nameHead, ...heads], cells, status, hasDetails } = LISTS.get(kind);
  const first = S.firstTenant < tenants.length ? S.firstTenant : 0;
  const unreachable = unreached();
  const rows = [];
  let pending;
  for (const { name: tenant } of tenants.slice(first, first + TENANTS_PER_PAGE)) {
    const path = `v1/tenants/${encodeURIComponent(tenant)}/${kind === 'people' ? 'members' : kind}${query}`;
    const list = items(path, REFRESH_MS);
    if (!list) pending ||= path;
    for (const item of list || []) {
      const health = status?.(item, unreachable) || ['ok', ''];
      if (matches(`${tenant} ${item.name ?? item.domain} ${health[1]}`)) rows.push({ tenant, item, health });
    }
  }
  const row = ({ tenant, item, health }) => [
    hasDetails ? linkInto([kind, item.name], tenant, item.name) : item.name ?? externalLink(item.url, item.domain),
    linkInto([kind], tenant),
    state(...health),
    ...cells(item),
  ];
  const columns = [nameHead, 'Tenant', !!status && 'State', ...heads];
  return [
    rows.length > 0 && table(title, columns, worstFirst(rows, (it) => it.health), row),
    pending ? missing(pending) : !rows.length && h('p.soft', `No ${title.toLowerCase()} found.`),
    pager(first, tenants.length),
  ];
}

/**
 * The page for all tenants, or undefined if the single-tenant view applies.
 * @param {string} kind
 * @param {string} title
 */
export function allTenantsPage(kind, title) {
  if (!showsAllTenants() || !(LISTS.has(kind) || kind === 'logs')) return undefined;
  const tenants = combinedTenants();
  if (!tenants) return items('v1/tenants') ? undefined : page(title, {}, missing('v1/tenants'));
  const tools = h('div.line.tools', { key: 'tools' }, find('Filter by name or tenant'));
  if (kind === 'logs') {
    const rows = tenants.filter((it) => matches(it.name)).map((it) => [linkInto([kind], it.name)]);
    return page(title, { sub: 'Select a tenant to search its logs.' }, tools,
      h('section', { key: 'all' }, table('Tenants', ['Tenant'], rows)));
  }
  return page(title, { sub: 'All tenants. Select a tenant to make changes.' }, tools,
    h('section', { key: 'all' }, allTenantsTable(kind, title)));
}
