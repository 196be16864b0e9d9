// Joins the views with the browser: drawing, addresses, keys, dropped files and the session.
import { fill } from './dom.js';
import { ALL_TENANTS, S, SITES, change, href, io, paged } from './state.js';
import * as api from './api.js';
import * as files from './files.js';
import { frame, title } from './frame.js';
import { clock, forget, keepUp, leaveView, outdateAll } from './live.js';
import { high } from './machines.js';
import { palette } from './palette.js';
import { act, rehearse, send } from './send.js';

const $ = (selector) => document.querySelector(selector), root = document.documentElement, dialog = $('#palette');
let isDue = false, afterDraw = null, dropped = null, said = ['', 0];
/** @type {string | undefined} The hash that `S.path` was parsed from. */
let routedHash;

function draw() {
  isDue = false;
  S.now = clock();
  if (S.said !== said[0]) said = [S.said, S.now];
  if (S.now - said[1] > 8e3) S.said = '';
  const log = $('.log'), followsLog = !log || log.scrollHeight - log.scrollTop - log.clientHeight < 30, hadFocus = document.activeElement !== document.body;
  fill($('#app'), frame());
  if (followsLog) $('.log')?.scrollTo({ top: 1e9 });
  if (S.palette && S.me) { fill(dialog, palette(S.palette)); dialog.open || dialog.showModal(); } else dialog.close();
  if (hadFocus && document.activeElement === document.body) ($('#sent') || $('#token') || $('h1'))?.focus({ preventScroll: true });
  document.title = title();
  afterDraw?.();
  afterDraw = null;
  keepUp();
  rehearse();
}

/**
 * A login with several grants has a different role and view in each tenant, so a switch reloads both.
 * @param {string | null} selected
 */
function selectTenant(selected) {
  S.asksFor = selected === ALL_TENANTS ? null : selected;
  Object.assign(S, { noTenantSelected: !S.asksFor, firstTenant: 0 });
  const isSwitch = S.asksFor !== api.node.tenant;
  api.node.tenant = S.asksFor;
  if (!isSwitch || !(S.me?.grants?.length > 1)) return;
  S.me = undefined;
  forget();
  enter().catch(refused);
}

/**
 * Nothing that was read from one site applies to another, except for the list of links.
 * @param {string | null} site
 */
function selectSite(site) {
  if (site === S.site) return;
  api.selectSite(S.site = site);
  forget(paged(SITES));
}

function route() {
  const [path, text] = location.hash.slice(2).split('?'), query = new URLSearchParams(text), code = query.get('code'), before = [S.site, S.tenant, S.path[0], S.path[1]].join();
  const parts = path.split('/').filter((part) => /[^.]/.test(part)).map((part) => { try { return decodeURIComponent(part); } catch { return part; } });
  selectSite((parts[0] !== 'sites' && query.get('site') !== 'local' && query.get('site')) || null);
  selectTenant(query.get('tenant'));
  leaveView();
  change({ path: parts.length ? parts : ['overview'], tenant: S.asksFor || S.me?.tenant || 'default', form: dropped && { values: dropped },
    menu: false, hover: null, said: '', find: '', whole: '', logCursor: '', trace: {}, row: 0 });
  dropped = null;
  if (before !== [S.site, S.tenant, S.path[0], S.path[1]].join()) afterDraw = () => { $('main')?.scrollTo({ top: S.top = 0 }); io.focusTitle(); };
  routedHash = location.hash;
  if (!code) return null;
  query.delete('code'); // it stays in no history
  history.replaceState(null, '', `#/${path}${query.size ? `?${query}` : ''}`);
  routedHash = location.hash;
  return io.logIn(code);
}

/** Draws a new address at once. Until then, the controls of the previous page would still handle input. */
function onNavigation() {
  if (location.hash === routedHash) return;
  route();
  draw();
}

let last = null; // who was logged in
function leave() {
  forget();
  last = null;
  history.replaceState(null, '', '#/');
  route();
}
async function enter() {
  const { tenant } = api.node, me = await api.ask('GET', 'v1/whoami'), user = me.user_id || me.subject;
  if (last && last !== user) leave();
  last = user;
  if (tenant !== api.node.tenant) return enter();
  outdateAll();
  change({ me, tenant: S.asksFor || me.tenant || 'default', login: { token: '', problem: null } });
}
function refused(problem) {
  change({ me: null, login: { token: '', problem } });
  api.ask('GET', 'v1/login').then(({ sso }) => change({ hasSso: sso }), () => {});
}

Object.assign(io, {
  act,
  send,
  draw() { if (!isDue) requestAnimationFrame(draw); isDue = true; },
  go(address) {
    routedHash = undefined; // The current page is reset too.
    location.hash = address;
    onNavigation();
  },
  logIn: (secret) => api.logIn(secret).then(enter).catch(refused),
  beginSso: () => api.beginSso().catch(refused),
  print() {
    document.querySelectorAll('details.bill').forEach((details) => { details.open = true; });
    print();
  },
  /** @type {(text: string, download: string, type?: string) => void} */
  saveText(text, download, type = 'text/csv') {
    const address = URL.createObjectURL(new Blob([text], { type }));
    Object.assign(document.createElement('a'), { download, href: address }).click();
    setTimeout(() => URL.revokeObjectURL(address), 60e3);
  },
  logOut() { api.logOut(); leave(); refused(null); },
  palette: () => change({ palette: { text: '', at: 0 } }),
  focusTitle: () => $('h1')?.focus({ preventScroll: true }),
  copy: (text) => Promise.resolve().then(() => navigator.clipboard.writeText(text)).then(() => 'Copied', () => 'The browser blocked clipboard access. Select the text and copy it manually.').then((words) => change({ said: words })),
  theme() {
    const isDark = root.dataset.theme ? root.dataset.theme === 'dark' : matchMedia('(prefers-color-scheme: dark)').matches;
    api.keep('theme', root.dataset.theme = isDark ? 'light' : 'dark');
  },
  focusRow(row) {
    const main = $('main'), y = $('.long').offsetTop + 32 + row * high();
    main.scrollTop = Math.max(y + high() + 60 - main.clientHeight, Math.min(main.scrollTop, y - 40));
    afterDraw = () => $(`[data-row="${row}"]`)?.focus({ preventScroll: true });
    change({ row, top: main.scrollTop });
  },
  save: (path, download) => api.open('GET', path).then((response) => response.blob())
    .then((blob) => Object.assign(document.createElement('a'), { download, href: URL.createObjectURL(blob) }).click(), (problem) => change({ said: problem.detail })),
  // Files of a project, from a drop or a file field.
  async take(source) {
    try {
      const values = await files.project(source), known = S.path[0] === 'projects' ? S.path[1] : S.path[1] === 'project-up' && S.path[2];
      dropped = { ...S.path[1] === 'project-up' && !S.form.sent && S.form.values, ...values, ...known && { name: known } };
      io.go(href(['do', 'project-up', ...known ? [known] : []]));
    } catch (error) { change({ said: error.message }); }
  },
});
Object.assign(api.node, {
  onAnswer() { if (S.lost) { outdateAll(); change({ lost: null }); } },
  onSilence() { if (!S.lost) change({ lost: clock() }); },
  onLoggedOut: (problem) => S.me && refused({ detail: problem.detail }),
});

addEventListener('keydown', (e) => {
  const isTyping = /INPUT|SELECT|TEXTAREA/.test(e.target.tagName), find = $('#find');
  if ((e.ctrlKey || e.metaKey) && e.key === 'k') { e.preventDefault(); io.palette(); }
  if (e.key === 'ArrowDown' && e.target === find && $('.long')) { e.preventDefault(); io.focusRow(0); }
  if (e.key === '/' && !isTyping) { e.preventDefault(); find ? find.focus() : io.palette(); }
});
const hasFiles = (e) => S.me && e.dataTransfer.types.includes('Files');
addEventListener('dragover', (e) => { if (hasFiles(e)) { e.preventDefault(); root.classList.add('dropping'); } });
addEventListener('dragleave', () => root.classList.remove('dropping'));
addEventListener('drop', (e) => { if (hasFiles(e)) { e.preventDefault(); root.classList.remove('dropping'); io.take(e.dataTransfer); } });
dialog.addEventListener('close', () => { if (!dialog.open) S.palette = null; });
const measure = () => change({ narrow: innerWidth < 760, height: innerHeight });
addEventListener('resize', measure);
// `popstate` fires as the address changes, and `hashchange` only in a later task.
addEventListener('popstate', onNavigation);
addEventListener('hashchange', onNavigation);
// A form submits the request that it last drew, so an edit cannot wait for the next frame.
addEventListener('input', (event) => { if (event.target.id.startsWith('field-')) draw(); });
if (api.kept('theme')) root.dataset.theme = api.kept('theme');

S.host = location.host;
measure();
const resume = () => (api.key() ? enter().catch((problem) => refused(problem.status === 401 ? null : problem)) : refused(null));
api.onOtherLogin(() => { S.me = undefined; resume(); });
const returned = api.finishSso();
if (returned) { route(); returned.then(enter).catch(refused); } else if (!route()) resume();
setInterval(io.draw, 1000); // ages go on
setInterval(keepUp, 250);
