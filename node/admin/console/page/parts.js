// Components that every page uses.
import { h } from './dom.js';
import { S, change, href, io, paged, refusal, say, seesCluster } from './state.js';
import { capital, date, many, percent, span } from './words.js';
export { h };

const ROWS_MAX = 100, CELLS_MAX = 60;

export const age = (at, after = '') => (at ? h('time', { title: date(at) }, span(Math.abs(S.now - at)) + after) : '');
export const note = (...kids) => h('span.note', ...kids);
export const link = (path, ...kids) => h('a', { href: href(path) }, ...kids);
export const to = (kind, name) => link([kind, name], name);
export const joined = (list) => list.map((item, i) => [i > 0 && ', ', item]);
// Tenants are not told which nodes there are.
export const onNode = (name, before = '') => (name && seesCluster() ? [before, to('nodes', name)] : '');

// Icons: 16 px, strokes of 1.5 px
const paths = {
  protection: 'M8 2l5 2v4c0 3-2 5-5 6-3-1-5-3-5-6V4z',
  sites: 'M2.5 2.5h5v5h-5zM8.5 8.5h5v5h-5zM7.5 5H11v3.5M5 7.5V11h3.5',
  overview: 'M2.5 8.5h3l2-5 2.5 9 1.5-4h2', machines: 'M2.5 3.5h11v4h-11zM2.5 9h11v4h-11zM5 5.5h.01M5 11h.01',
  services: 'M8 2.2 13.5 5 8 7.8 2.5 5zM2.5 8 8 10.8 13.5 8M2.5 11 8 13.8 13.5 11', projects: 'M2.5 4.5v8h11V6h-6L6 4z',
  apps: 'M5.5 4.5 2 8l3.5 3.5M10.5 4.5 14 8l-3.5 3.5', networks: 'M2.5 8h11M8 8V3M4.5 8v5M11.5 8v5',
  volumes: 'M2.5 4.2c0-2.3 11-2.3 11 0v7.6c0 2.3-11 2.3-11 0zM2.5 4.2c0 2.3 11 2.3 11 0M2.5 8c0 2.3 11 2.3 11 0',
  domains: 'M8 2.5a5.5 5.5 0 1 0 0 11 5.5 5.5 0 0 0 0-11M2.5 8h11M8 2.5c3 3 3 8 0 11-3-3-3-8 0-11', images: 'M8 2l5.5 3v6L8 14l-5.5-3V5zM2.5 5 8 8l5.5-3M8 8v6',
  secrets: 'M3.5 7.5h9v6h-9zM5.5 7.5V5a2.5 2.5 0 0 1 5 0v2.5', tenants: 'M3.5 13.5v-11h6v11M9.5 6.5h3v7M2 13.5h12',
  people: 'M8 2.5a2.5 2.5 0 1 0 0 5 2.5 2.5 0 0 0 0-5M3 13.5c0-5 10-5 10 0',
  nodes: 'M4 4 12.5 6 7 12.5zM4 4h.01M12.5 6h.01M7 12.5h.01', events: 'M5.5 4h8M5.5 8h8M5.5 12h8M2.5 4h.01M2.5 8h.01M2.5 12h.01',
  alerts: 'M2.5 11.5h11L12 9.5V6.5a4 4 0 0 0-8 0v3zM6.5 13.5h3', logs: 'M3.5 2.5h9v11h-9zM6 5.5h4M6 8h4M6 10.5h2', usage: 'M3.5 13.5v-4M8 13.5v-11M12.5 13.5v-7',
  search: 'M7 11.5a4.5 4.5 0 1 0 0-9 4.5 4.5 0 0 0 0 9M10.5 10.5l3 3', copy: 'M5.5 5.5h8v8h-8zM3 10.5h-.5v-8h8V3', menu: 'M2.5 4.5h11M2.5 8h11M2.5 11.5h11',
  theme: 'M8 2.5a5.5 5.5 0 1 0 0 11zM8 2.5a5.5 5.5 0 0 1 0 11', next: 'M6 3.5 10.5 8 6 12.5', done: 'M3 8.5 6.5 12 13 4.5',
};
export const icon = (name) => h('svg.icon', { viewBox: '0 0 16 16', 'aria-hidden': 'true' }, h('path', { d: paths[name] }));

// A state is a shape, a word and a colour. Shapes are 12 px: first what is filled, then lines.
const ring = 'M6 1.8a4.2 4.2 0 1 0 0 8.4 4.2 4.2 0 0 0 0-8.4';
const shapes = { ok: ['M6 2.5a3.5 3.5 0 1 0 0 7 3.5 3.5 0 0 0 0-7'], busy: ['M6 1.8a4.2 4.2 0 0 1 0 8.4z', ring], warn: ['M6 1.5 11 10.5H1z'],
  bad: ['M1.5 1.5h9v9h-9z', 'M4 4l4 4M8 4 4 8'], off: ['', 'M2.5 2.5h7v7h-7z'], unknown: ['', ring] };
export const TONES = ['bad', 'warn', 'unknown', 'busy', 'ok', 'off'];
export const mark = (tone) => h('svg.mark', { class: tone, viewBox: '0 0 12 12', 'aria-hidden': 'true' }, shapes[tone].map((d) => h('path', { d })));
export const state = (tone, ...word) => h('span.state', { class: tone }, mark(tone), h('span', ...word));
/** @param {{severity?: string}} alert */
export const alertTone = (alert) => (alert.severity === 'warning' ? 'warn' : 'bad');
export const worstFirst = (list, stateOf) => [...list].sort((a, b) => TONES.indexOf(stateOf(a)[0]) - TONES.indexOf(stateOf(b)[0]));

const STATES = { running: ['ok', 'running'], preparing: ['busy', 'starting'], pending: ['warn', 'waiting'], frozen: ['warn', 'frozen'],
  exited: ['off', 'completed'], stopped: ['off', 'stopped'], unknown: ['unknown', 'unknown'] };
// Of a machine's status, or of a machine as its service lists it.
export function stateOfStatus({ state: word, health }) {
  if (word === 'running' && health && health !== 'healthy') return health === 'starting' ? ['busy', 'starting'] : ['bad', 'unhealthy'];
  return STATES[word] || ['bad', word];
}
export function stateOf({ desired, placement, status }, out) {
  if (out?.has(placement?.node)) return ['unknown', 'unreachable'];
  if (desired === 'deleted') return ['busy', 'deleting'];
  if (placement?.moving_to) return ['busy', 'moving'];
  if (desired === 'stopped') return status.state === 'running' ? ['busy', 'stopping'] : STATES.stopped;
  if (status.state === 'exited' && status.exit_code) return ['bad', 'failed'];
  if (status.state === 'stopped' && status.reason) return ['bad', 'stopped'];
  return status.state === 'stopped' || (status.state === 'unknown' && placement && !placement.confirmed) ? STATES.preparing : stateOfStatus(status);
}

// Machines at a glance, each as [name, tone, word].
export const cells = (list) => h('div.cells', { role: 'img', 'aria-label': `${many(list.length, 'machine')}, ${list.filter((m) => m[1] === 'ok').length} running` },
  list.slice(0, CELLS_MAX).map(([name, tone, word]) => h('i', { title: `${name}: ${word}`, class: tone }, tone !== 'ok' && mark(tone))));

// How full: used, and a tick at what is guaranteed. A busy CPU harms nothing, so it has no state.
export function meter(label, used, all, guaranteed = 0, cpu = label === 'CPU') {
  const x = all ? used / all : 0, tone = cpu || x < 0.8 ? '' : x < 0.98 ? 'warn' : 'bad';
  return h('span.meter', { class: `${tone} ${label ? '' : 'bare'}`, style: { '--x': Math.min(1, x || 0), '--g': Math.min(1, guaranteed / all || 0) } },
    label && h('span', label), h('span.track', h('i'), guaranteed > 0 && h('b')), h('span.num', Number.isNaN(x) ? '–' : percent(x)));
}
export const progress = (x, label) => h('div.track', { role: 'progressbar', 'aria-label': label, 'aria-valuenow': Math.round(x * 100), style: { '--x': x } }, h('i'));

export const copy = (text, label) => h('button.quiet', { type: 'button', 'aria-label': label, onclick: () => io.copy(text) }, icon('copy'));
export const command = (line) => h('div.command', h('code', line), copy(line, 'Copy command'));

// A button that does something at once. If it cannot now, the keyboard still reaches it, and it says why.
export function action(label, kind, onclick, why) {
  return h('button', { type: 'button', class: kind, title: why, 'aria-disabled': why ? 'true' : null, onclick: why ? say(`Unavailable: ${why}`) : onclick }, label);
}
export const button = (label, path, kind = '') => h('a.button', { href: href(path), class: kind }, label);
// Leads to a form, for which a role is needed.
export const opens = (label, role, form, kind = '') => (refusal(role) ? action(`${label}…`, '', null, refusal(role)) : button(`${label}…`, ['do', ...form], kind));
export const acts = (...buttons) => h('div.acts', ...buttons);

export const page = (title, { up, sub, acts: buttons, mood } = {}, ...body) => [h('header.head', { key: 'head' },
  h('div', up && link(up, up[1] || capital(up[0])), h('h1', { tabindex: -1 }, h('bdi', title), mood && state(...mood)), sub && h('p.soft', sub)), buttons && acts(buttons)), ...body];
export const section = (title, aside, ...body) => h('section', h('div.bar', h('h2', title), aside && h('span.end.note', aside)), ...body);
export const facts = (pairs) => h('dl.rows', pairs.filter((pair) => pair && pair[1] != null && pair[1].length !== 0).map(([k, v]) => h('div', h('dt', k), h('dd', v))));
export const empty = (title, text, line) => h('div.empty', { key: 'empty' }, h('h2', title), h('p.soft', text), line && command(line));
export const answer = (tone, ...text) => h('p.answer', mark(tone), h('span.lines', ...text));
export const told = ({ detail, hint }) => [detail, hint && `\nhint: ${hint}`];
export const tabs = (base, labels, now) => h('nav.tabs', { key: 'tabs', 'aria-label': 'Tabs' },
  Object.entries(labels).map(([k, label]) => h('a.button', { href: href(k ? [...base, k] : base), 'aria-current': k === now ? 'page' : null }, label)));

// In place of an answer that is not there.
export function missing(path) {
  const { problem } = S.known.get(path) || S.known.get(paged(path)) || {};
  return problem ? answer(problem.status === 404 ? 'off' : 'unknown', told(problem)) : h('p.soft', { 'aria-busy': 'true' }, 'Loading…');
}

export const find = (label) => h('label.find', icon('search'), h('span.sr', label),
  h('input', { type: 'search', id: 'find', placeholder: label, value: S.find, oninput: (e) => change({ find: e.target.value, row: 0 }) }), h('kbd', '/'));
export const matches = (text, terms = S.find.toLowerCase().split(/\s+/)) => terms.every((term) => text.toLowerCase().includes(term));

// '#' begins the heading of numbers, '~' that of text which wraps. An empty one is that of buttons.
export function table(name, heads, list, row = (cellsOfRow) => cellsOfRow) {
  const kind = (i) => ({ '#': 'num', '~': 'long-text' })[heads[i][0]], shown = heads.map((t, i) => i).filter((i) => heads[i] !== false);
  return [h('div.scroll', { tabindex: 0, role: 'group', 'aria-label': name }, h('table',
    h('thead', h('tr', shown.map((i) => h('th', { scope: 'col', class: kind(i) }, heads[i].replace(/^[#~]/, '') || h('span.sr', 'Actions'))))),
    h('tbody', list.slice(0, ROWS_MAX).map((item) => row(item)).map((r) => h('tr', shown.map((i) => h(i ? 'td' : 'th', { scope: i ? null : 'row', class: kind(i) }, r[i]))))))),
  list.length > ROWS_MAX && h('p.note', `Showing the first ${ROWS_MAX} of ${list.length}.`)];
}

// A page that is one table. `none` is what an empty one says.
export function listing(title, { path, list, heads, row, none, line, acts: buttons }, ...more) {
  const found = list?.filter((item) => matches('domain' in item ? `${item.domain} ${item.unicode || ''}` : item.name));
  return page(title, { acts: buttons }, (list?.length > 10 || S.find) && h('div.line.tools', { key: 'tools' }, find('Filter by name')),
    h('section', { key: 'list' }, !list ? missing(path) : list.length ? [table(title, heads, found, row), command(line)] : empty(...none)), ...more);
}
