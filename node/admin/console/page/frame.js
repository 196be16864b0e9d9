// The whole page as a tree: the login, or the menu with the view of the address.
import { S, SITES, T, activeAlerts, bare, change, hitch, href, io, isSiteReady, items, roleLabel, seesCluster, staleness, status } from './state.js';
import { h, alertTone, answer, command, empty, icon, mark, missing, page, told } from './parts.js';
import { form } from './form.js';
import { banner, overview } from './overview.js';
import { events } from './events.js';
import { machineList } from './machines.js';
import { search } from './search.js';
import * as alarms from './alarms.js';
import * as apps from './apps.js';
import * as catalog from './catalog.js';
import * as certificates from './certificates.js';
import * as domains from './domains.js';
import * as routes from './routes.js';
import * as images from './images.js';
import * as machine from './machine.js';
import * as networks from './networks.js';
import * as nodes from './nodes.js';
import * as people from './people.js';
import * as projects from './projects.js';
import * as secrets from './secrets.js';
import * as services from './services.js';
import * as usage from './usage.js';
import * as volumes from './volumes.js';
import * as volumeSettings from './volume-settings.js';
import * as backups from './backups.js';
import * as lifecycle from './lifecycle.js';
import * as maintenance from './maintenance.js';
import * as registries from './registries.js';
import * as releases from './releases.js';
import * as secretForms from './secret-forms.js';
import * as sourceForms from './source-forms.js';
import * as tenantPolicy from './tenant-policy.js';
import { allTenantsPage } from './all-tenants.js';
import { tenantBanner, tenantSwitcher } from './tenant-switcher.js';
import { invalidDataPage, siteBadge, siteHref, siteProblemPage, siteSwitcher } from './site-switcher.js';
import { sitesPage } from './sites.js';
import { protectionPage } from './protection.js';
import * as protectionForms from './protection-forms.js';
import { groupedMenu } from './menu.js';

const PAGES = new Map(Object.entries({ // label, view, the kind of its troubles
  overview: ['Overview', overview], sites: ['Sites', sitesPage], machines: ['Machines', (name, tab) => (name ? machine.machine(name, tab) : machineList()), 'machine'],
  services: ['Services', services.services, 'service'], projects: ['Projects', projects.projects, 'project'], apps: ['Apps', apps.apps], volumes: ['Volumes', volumes.volumes, 'volume'],
  networks: ['Networks', networks.networks], domains: ['Domains', domains.domains, 'certificate'], images: ['Images', images.images], secrets: ['Secrets', secrets.secrets],
  nodes: ['Nodes', nodes.nodesPage, 'node'], alerts: ['Alerts', alarms.alarms], events: ['Events', events], logs: ['Logs', search], usage: ['Usage', usage.usage],
  protection: ['Protection', protectionPage], tenants: ['Tenants', people.tenants, 'tenant'], people: ['Members', people.people] }));
export const FORMS = new Map([alarms, apps, certificates, domains, images, machine, networks, nodes, people, projects, secrets, services, usage, volumes,
  backups, catalog, lifecycle, maintenance, protectionForms, registries, releases, routes, secretForms, sourceForms, tenantPolicy, volumeSettings].flatMap((part) => Object.entries(part.forms)));
export const pages = () => [...PAGES].filter(([kind]) => (kind !== 'nodes' || seesCluster()) && (kind !== 'sites' || items(SITES)?.length > 0));

function view() {
  const [kind, ...rest] = S.path;
  const blocked = siteProblemPage();
  if (blocked) return blocked;
  const combined = !rest.length && allTenantsPage(kind, PAGES.get(kind)?.[0]);
  if (combined) return combined;
  if (kind !== 'do' || !FORMS.has(rest[0])) return PAGES.get(kind)?.[1](...rest) || page('Not found', {}, empty('This page does not exist', 'Choose a page from the menu.'));
  S.form ||= { values: {} };
  // A form that was sent stays as it was, also when its thing is gone.
  const described = S.form.described = (S.form.sent && S.form.described) || FORMS.get(rest[0])(...rest.slice(1));
  return described ? form(described) : page(rest[1] || 'New', {}, missing([...S.wanted.keys()].at(-1)));
}

function login() {
  const onsubmit = (e) => { e.preventDefault(); io.logIn(S.login.token.trim()); };
  return h('main.login', { key: 'login' }, h('div.page',
    h('div.line.brand', h('img', { src: 'console/icon.svg', alt: '', width: 32 }), h('strong', 'smartnode'), h('span.end.soft', S.host)),
    page('Log in', { sub: S.form && 'Your unsaved changes will be restored after you log in.' }, S.login.problem && h('div', { role: 'alert' }, answer('warn', told(S.login.problem))),
    S.hasSso && h('p', { key: 'sso' }, h('button', { onclick: () => io.beginSso() }, 'Single sign-on')),
    h('form', { key: 'form', onsubmit }, h('div.field', h('label', { for: 'token' }, 'Token'),
      h('input', { id: 'token', type: 'password', autocomplete: 'off', required: true, value: S.login.token, oninput: (e) => { S.login.token = e.target.value; } }),
      h('p.note', 'The token is not stored in the browser.')), h('button.main', 'Log in')),
    h('h2', 'Log in from a terminal'), h('p.soft', 'Run this as root on a node, or on any computer where the CLI is logged in:'), command(bare('ui')))));
}

function side() {
  // Critical alerts come first, so the first alert of a kind sets its tone.
  const kinds = new Map((activeAlerts()?.items || []).map((t) => [t.kind === 'route' ? 'certificate' : t.kind, alertTone(t)]).reverse());
  const isOld = S.lost || staleness() != null || hitch() || !isSiteReady();
  return h('header.side', { key: 'side', class: S.menu ? 'open' : '' },
    h('div.line.brand', h('img', { src: 'console/icon.svg', alt: '', width: 22 }), h('strong', 'smartnode'), siteBadge(),
      h('button.quiet.menu.end', { 'aria-expanded': String(S.menu), 'aria-label': 'Menu', onclick: () => change({ menu: !S.menu }) }, icon('menu'))),
    siteSwitcher(PAGES.has(S.path[0]) ? S.path[0] : 'overview'),
    tenantSwitcher(PAGES.has(S.path[0]) ? S.path[0] : 'overview'),
    h('button.search', { key: 'search', onclick: () => io.palette() }, icon('search'), 'Search', h('kbd.end', 'Ctrl K')),
    h('nav', { key: 'pages', 'aria-label': 'Pages' }, groupedMenu(pages(), ([k, [label, , kind]]) => h('a', { href: k === 'sites' ? siteHref([k]) : href([k]), 'aria-current': k === S.path[0] ? 'page' : null }, icon(k), label,
      kinds.has(kind) && h('span.end', mark(kinds.get(kind)), h('span.sr', 'has alerts'))))),
    h('footer', { key: 'footer' }, h('div.line', mark(isOld ? 'unknown' : 'ok'), isOld ? 'Out of date' : status() ? `Connected to ${status().node}` : 'Up to date',
      h('button.quiet.end', { 'aria-label': 'Toggle dark mode', onclick: () => io.theme() }, icon('theme'))),
    h('p', S.me.subject), h('div.line', roleLabel(), h('button.quiet.end', { onclick: () => io.logOut() }, 'Log out'))));
}

export function frame() {
  try {
    return layout();
  } catch (error) {
    // Malformed data from another site must not leave the user without a way back.
    if (!S.site) throw error;
    return [h('main.login', { key: 'invalid' }, h('div.page', invalidDataPage()))];
  }
}

function layout() {
  S.wanted = new Map();
  S.wantedLog = null;
  if (!S.me) return [S.me === null ? login() : h('p.page.soft.loading', 'Connecting…')];
  const body = view(), menu = side(), above = banner() || (isSiteReady() && hitch() && h('div', { key: 'hitch', role: 'status' }, answer('unknown', 'This page is out of date: ', told(hitch()))));
  return [h('button.skip', { key: 'skip', onclick: () => io.focusTitle() }, 'Skip to content'), menu,
    h('main', { key: 'main', onscroll: (e) => Math.abs(e.target.scrollTop - S.top) > 140 && change({ top: e.target.scrollTop }) },
      tenantBanner(), h('div.page', { key: JSON.stringify([S.site, T(), S.path.slice(0, S.path[0] === 'do' ? 4 : 2)]) }, above, body), h('div.said', { key: 'said', role: 'status' }, S.said && h('p', S.said)))];
}

export function title() {
  if (!S.me) return 'smartnode';
  const count = activeAlerts()?.count, name = S.path[0] === 'do' ? S.form?.described?.title : S.path[1] || PAGES.get(S.path[0])?.[0];
  return `${S.lost || staleness() != null ? 'Out of date: ' : count ? `(${count}) ` : ''}${name ? `${name} · ` : ''}${S.me.tenant ? `${S.tenant} · ` : ''}${S.site ? `${S.site} · ` : ''}smartnode`;
}
