// The menu that selects a site, and the pages that replace a view when the selected site cannot serve it.
import { S, SITES, href, io, linkedSites, localSiteName, selectedSite } from './state.js';
import { h, acts, answer, missing, page } from './parts.js';

/** @typedef {import('./state.js').Site} Site */

/** Tone and explanation of each link state. */
export const LINK_STATES = new Map([
  ['connected', ['ok', '']],
  ['invited', ['busy', 'The invitation has not been used yet.']],
  ['expired', ['off', 'The invitation expired before it was used.']],
  ['unreachable', ['bad', 'The site is not responding. Its machines may still be running.']],
  ['paused', ['off', 'The link is paused after a restore. Unless this is a drill, run `smartnode site resume`.']],
  ['revoked', ['bad', 'The other site has removed the link.']],
  ['incompatible', ['bad', 'The sites run incompatible versions. Upgrade the older one.']],
]);

/**
 * The address of a page at a site. It keeps the current tenant if the link grants it.
 * @param {string[]} path
 * @param {Site} [site] undefined for the cluster that serves the console
 * @returns {string}
 */
export function siteHref(path, site) {
  if (!site) return href(path, undefined, null);
  const granted = site.remote_grant.tenants ?? [];
  return href(path, granted.includes(S.tenant) ? S.tenant : granted[0] ?? S.tenant, site.name);
}

/** @param {string} kind the page to open after a switch */
export function siteSwitcher(kind) {
  const sites = linkedSites() ?? [];
  if (!S.site && (!sites.length || S.me.role === 'auditor')) return false;

  const option = (value, label) => h('option', { key: value, value, selected: value === (S.site ?? '') }, label);
  const onchange = (event) => {
    const site = sites.find((it) => it.name === event.target.value);
    io.go(siteHref([site && ['nodes', 'sites'].includes(kind) ? 'overview' : kind], site));
  };
  return h('select', { key: 'site', 'aria-label': 'Site', onchange },
    option('', `Site: ${localSiteName()} (this site)`),
    sites.map((it) => option(it.name, `Site: ${it.name}${it.state === 'connected' ? '' : ` (${it.state})`}`)),
    S.site && !selectedSite() && option(S.site, `Site: ${S.site}`));
}

/** Names the selected site in the header, which stays visible on a phone. */
export const siteBadge = () => S.site && h('span.site', { title: `Site ${S.site}` }, h('span.sr', 'Site '), S.site);

/** @type {(title: string, ...body: unknown[]) => unknown[]} */
const blockedPage = (title, ...body) => page(title, {}, h('div', { key: 'blocked', role: 'alert' }, ...body),
  acts(h('a.button.main', { href: siteHref(['overview']) }, `Back to ${localSiteName()}`),
    h('a.button', { href: siteHref(['sites']) }, 'View all sites')));

/** Replaces a view that failed on the data of another site. */
export const invalidDataPage = () => blockedPage('Cannot display this page',
  answer('bad', 'A linked site returned data in an unexpected format. It may run a different version.'));

/** The page that explains why the selected site cannot serve the current view, or undefined if it can. */
export function siteProblemPage() {
  if (!S.site) return undefined;
  if (!linkedSites()) return blockedPage(`Site ${S.site}`, missing(SITES));
  const site = selectedSite();
  if (!site) {
    return blockedPage(`Site ${S.site} not found`, answer('off', 'The site is not linked, or your tenant has no access to it.'));
  }
  if (site.state !== 'connected') {
    const retry = site.state === 'unreachable' && ' This page resumes when the site reconnects.';
    return blockedPage(`Site ${site.name} is ${site.state}`,
      answer('bad', LINK_STATES.get(site.state)?.[1], retry, site.error && `\n${site.error}`));
  }
  const granted = site.remote_grant.tenants ?? [];
  if (!granted.length) {
    return blockedPage(`No access to site ${site.name}`, answer('off', `The link grants no tenants at ${site.name}.`));
  }
  if (S.noTenantSelected) {
    return page('Select a tenant', { sub: `The link grants access to these tenants at ${site.name}.` },
      h('ul.rows', granted.map((tenant) => h('li', h('a', { href: href(S.path, tenant) }, tenant)))));
  }
  if (S.path[0] !== 'nodes') return undefined;
  return blockedPage('Nodes are not available through a link',
    answer('off', `A link grants access only to tenants. To manage the nodes of ${site.name}, open its own console.`));
}
