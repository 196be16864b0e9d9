// The page of one route: its plots and its access log.
import { S, T, change, cli, get, href, io } from './state.js';
import { h, action, answer, command, missing, page, section } from './parts.js';
import { historyPlots } from './plots.js';
import { date } from './words.js';

/** @type {(value: number) => string} */
const rate = (value) => `${+value.toPrecision(3)}/s`;
/** @type {(value: number) => string} */
const millis = (value) => `${+value.toPrecision(2)} ms`;

const FIGURES = [
  ['Requests', 'requests_per_second', rate],
  ['Server errors (5xx)', 'server_errors_per_second', rate],
  ['Client errors (4xx)', 'client_errors_per_second', rate],
  ['Median latency', 'latency_p50_ms', millis],
  ['99th percentile latency', 'latency_p99_ms', millis],
];

/** @param {{lines: {at_ms: number, machine: string, stderr: boolean, text: string}[], partial: boolean, next?: string}} found */
function logLines(found) {
  const rows = found.lines.map((line) => h('li', { class: line.stderr ? 'stderr' : 'stdout' },
    h('time', date(line.at_ms)), h('b', line.machine), h('span', line.text)));
  return [
    found.partial && answer('unknown', 'Some ingress nodes are not responding, so lines may be missing.'),
    rows.length ? h('ol.log', { tabindex: 0, 'aria-label': 'Access log' }, rows) : h('p.soft', 'No matching requests.'),
    found.next && h('p', action('Older lines', '', () => change({ logCursor: found.next }))),
  ];
}

/** @type {(route: string, text: string) => unknown} */
function accessLog(route, text) {
  // The final slash excludes the routes below this one.
  const exact = `${route}/`;
  const cursor = S.logCursor && `&before=${encodeURIComponent(S.logCursor)}`;
  const path = T(`ingress/logs?lines=100&route=${encodeURIComponent(exact)}&search=${encodeURIComponent(text)}${cursor}`);
  const found = get(path, 30e3);
  const onsubmit = (event) => {
    event.preventDefault();
    io.go(href(['domains', route, S.find]));
  };
  const oninput = (event) => change({ find: event.target.value });
  const input = h('input', { type: 'search', 'aria-label': 'Search requests', value: S.find, placeholder: text, oninput });
  return section('Access log', null, h('form.line.tools', { key: 'tools', onsubmit }, input, h('button', 'Filter')),
    found ? logLines(found) : missing(path),
    command(cli('logs', '--access', exact, !!text && ['--search', text], !!cursor && ['--before', S.logCursor])));
}

/** @type {(route: string, text?: string) => unknown} */
export function routePage(route, text = '') {
  const history = T(`ingress/history?route=${encodeURIComponent(route)}&since=${S.since}`);
  return page(route, { up: ['domains'] }, historyPlots(history, FIGURES, 'Traffic'), accessLog(route, text));
}
