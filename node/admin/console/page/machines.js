// The list of machines. Only the rows in view are in the page; the keyboard reaches all.
import { S, T, change, cli, href, io, items, paged, seesCluster, unreached } from './state.js';
import { h, TONES, action, age, empty, find, meter, missing, note, opens, page, state, stateOf } from './parts.js';
import { bytes, imageOf, number } from './words.js';

const FIGURES_FOLLOW_MAX = 100; // in a longer list, figures are read again on request; states follow events in any list
const tabs = { all: ['All', () => true], unwell: ['Unhealthy', (r) => TONES.indexOf(r.tone) < 3], busy: ['In progress', (r) => r.tone === 'busy'], off: ['Stopped', (r) => r.tone === 'off'] };
const columns = { // heading, value to sort by, class
  name: ['Machine', (r) => r.order], state: ['State', (r) => TONES.indexOf(r.tone)], node: ['Node', (r) => r.node],
  cpu: ['CPU (% of guarantee)', ({ m }) => -(m.status.cpu_millis / m.spec.cpu_millis || 0)], memory: ['Memory', ({ m }) => -m.status.memory_bytes, 'num wide'],
  image: ['Image', ({ m }) => imageOf(m), 'wide'], since: ['Uptime', ({ m }) => -(m.status.started_ms || 0), 'num wide'] };
const compare = (a, b) => (a < b ? -1 : +(a > b));
export const high = () => (S.narrow ? 56 : 36);

let memo = {};
function rows(all) {
  const out = unreached(), key = [S.find, S.only, S.sort, S.up, ...out].join('\n');
  if (memo.key === key && memo.all === all) return memo;
  const terms = S.find.toLowerCase().split(/\s+/), by = columns[S.sort][1], sign = S.up ? 1 : -1;
  const found = all.map((m) => {
    const [tone, word] = stateOf(m, out);
    return { m, tone, word, node: (seesCluster() && m.placement?.node) || '', order: m.name.replace(/\d+/g, (n) => n.padStart(9, '0')) };
  }).filter((r) => { const text = `${r.m.name} ${r.node} ${imageOf(r.m)} ${r.word}`.toLowerCase(); return terms.every((t) => text.includes(t)); });
  const list = found.filter(tabs[S.only][1]).sort((a, b) => sign * compare(by(a), by(b)) || compare(a.order, b.order));
  return (memo = { key, all, list, counts: Object.values(tabs).map(([, f]) => found.filter(f).length) });
}

const row = ({ m, tone, word, node }, i, stop) => h('tr', { key: m.name, 'aria-rowindex': i + 2, class: tone === 'unknown' ? 'stale' : '' },
  h('th', { scope: 'row' }, h('a', { href: href(['machines', m.name]), title: m.name, tabindex: stop ? 0 : -1, 'data-row': i, onfocus: () => { S.row = i; } }, m.name),
    h('span.under.note', word, node && ` on ${node}`)),
  h('td', { title: m.status.reason || m.waiting }, state(tone, word)), h('td', node, node && m.placement.moving_to && ` → ${m.placement.moving_to}`),
  h('td', meter('', m.status.cpu_millis, m.spec.cpu_millis, 0, true)), h('td.num.wide', bytes(m.status.memory_bytes), note(` / ${bytes(m.spec.memory_bytes)}`)),
  h('td.wide.soft', { title: imageOf(m) }, imageOf(m)), h('td.num.wide', age(m.status.started_ms)));

function keys(e) {
  const by = { ArrowDown: 1, ArrowUp: -1, PageDown: 15, PageUp: -15, Home: -1e9, End: 1e9 }[e.key];
  if (!by || e.target.dataset.row == null) return;
  e.preventDefault();
  io.focusRow(Math.max(0, Math.min(memo.list.length - 1, S.row + by)));
}

export function machineList() {
  const all = items(T('machines')), head = { acts: opens('New machine', 'member', ['machine-create'], 'main') }, entry = S.known.get(paged(T('machines')));
  if (!all) return page('Machines', head, missing(T('machines')));
  if (all.length <= FIGURES_FOLLOW_MAX) items(T('machines'), 10e3);
  if (!all.length) return page('Machines', head, empty('No machines yet', 'A machine is a container or VM that runs an image.', cli('run', '-p', '8080:80', 'nginx:1.27')));
  const { list, counts } = rows(all), first = Math.max(0, Math.min(Math.floor(Math.max(0, S.top - 150) / high()) - 12, list.length - 10));
  const last = Math.min(list.length, first + Math.ceil(S.height / high()) + 24), stop = S.row >= first && S.row < last ? S.row : first;
  const space = (key, n) => n > 0 && h('tr', { key, 'aria-hidden': 'true', style: { height: `${n * high()}px` } });
  const heading = ([id, [label, , kind]]) => h('th', { scope: 'col', class: `${kind || ''} c-${id}`, 'aria-sort': S.sort === id ? (S.up ? 'ascending' : 'descending') : null },
    id === 'node' && !seesCluster() ? h('span.sr', label) : h('button', { onclick: () => change({ sort: id, up: S.sort !== id || !S.up }) }, label, S.sort === id && (S.up ? ' ↓' : ' ↑')));
  return page('Machines', head, h('div.line.tools', { key: 'tools' }, find('Filter by name, node, image or state'),
    h('div.tabs', Object.entries(tabs).map(([k, [label]], i) => h('button', { 'aria-pressed': String(S.only === k), onclick: () => change({ only: k, row: 0 }) }, label, note(number(counts[i]))))),
    S.now - entry.at > 20e3 && h('span.line.end', note('Metrics updated ', age(entry.at, ' ago')), action('Refresh', '', () => change(() => { entry.stale = true; })))),
  list.length ? h('table.long', { key: 'list', 'aria-label': 'Machines', 'aria-rowcount': list.length + 1, onkeydown: keys }, h('thead', h('tr', Object.entries(columns).map(heading))),
    h('tbody', space('above', first), list.slice(first, last).map((r, i) => row(r, first + i, first + i === stop)), space('below', list.length - last)))
    : empty('No matching machines', 'Change the filter, or select “All”.'));
}
