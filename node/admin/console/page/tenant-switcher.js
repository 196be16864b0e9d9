// The menu that selects one tenant or all of them.
import { ALL_TENANTS, S, href, io, items, seesCluster, selectedSite, showsAllTenants } from './state.js';
import { h } from './parts.js';

/** Pages whose detail views belong to no tenant. */
const CLUSTER_PAGES = new Set(['nodes', 'tenants', 'usage']);

/** Names a member's tenant above every page. The colour follows from the name, so that tenants look different. */
export function tenantBanner() {
  const hue = [...S.tenant].reduce((sum, letter) => (sum * 31 + letter.codePointAt(0)) % 360, 0);
  return !!S.me.tenant && h('p.tenant', { key: 'tenant', style: { '--hue': hue } }, 'Tenant ', h('strong', S.tenant));
}

/** @param {string} kind the page to open after a switch */
export function tenantSwitcher(kind) {
  const grants = S.me.grants || [];
  const visible = (items('v1/tenants') || []).map((tenant) => tenant.name);
  const granted = grants.map((grant) => grant.tenant).filter(Boolean);
  const names = [...new Set([...visible, ...granted, ...selectedSite()?.remote_grant.tenants ?? [], S.tenant])];
  names.sort();
  if (names.length < 2 && grants.length < 2) return false;

  const offersAll = !S.site && (seesCluster() || granted.length < grants.length);
  const isAll = showsAllTenants() && (S.path.length === 1 || CLUSTER_PAGES.has(S.path[0]));
  const current = isAll ? ALL_TENANTS : S.tenant;
  const option = (value, label) => h('option', { key: value, value, selected: value === current }, label);
  const onchange = (event) => io.go(href([kind], event.target.value));
  return h('select', { key: 'tenant', 'aria-label': 'Tenant', onchange },
    offersAll && option(ALL_TENANTS, 'All tenants'),
    names.map((name) => option(name, name)));
}
