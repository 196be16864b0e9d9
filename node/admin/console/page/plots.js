// Plots of what machines have used. All show the same moment: that under the pointer, or chosen by the arrow keys.
import { S, change, get } from './state.js';
import { h, missing, note, section, table } from './parts.js';
import { bytes, cores, date, time } from './words.js';
import { axisTop, timeAxis, valueAxis } from './axes.js';

const SPANS = { '10m': '10 min', '1h': 'Hour', '24h': 'Day', '7d': 'Week' };
const POINTS_MIN = 12;
const rate = (v) => `${bytes(v)}/s`;
const FIGURES = [['CPU', 'cpu_millis', cores], ['Memory', 'memory_bytes', bytes], ['Disk', 'disk_bytes_per_second', rate],
  ['Network', 'network_bytes_per_second', rate], ['Requests', 'requests_per_second', (v) => `${+v.toFixed(1)}/s`]];

// The runs of known points, each as [index, value] pairs. What no node knows stays a gap.
export function runs(points) {
  const found = [[]];
  points.forEach((v, i) => (v == null ? found.push([]) : found.at(-1).push([i, v])));
  return found.filter((run) => run.length);
}

function plot({ name, points, show, limit, isBytes }, moment, range) {
  const last = points.length - 1, most = Math.max(0, ...points), top = axisTop(Math.max(most, limit || 0), isBytes), y = (v) => (60 - (v / top) * 60).toFixed(1);
  const at = Math.min(S.hover ?? last, last), go = (i) => change({ hover: Math.max(0, Math.min(last, Math.round(i))) });
  const line = (run) => run.map(([i, v], k) => `${k ? '' : `M${i} ${y(v)}`}L${i + 0.5} ${y(v)}${k === run.length - 1 ? `H${i + 1}` : ''}`).join('');
  const onkeydown = (e) => { const by = { ArrowLeft: -1, ArrowRight: 1 }[e.key]; if (by) go(at + by); };
  return h('figure', h('figcaption.line', name, S.hover != null && note(moment(at)), h('strong.end', show(points[at]))),
    valueAxis(top, show), h('div.plot', { tabindex: 0, role: 'img', 'aria-label': `${name}: now ${show(points[last])}, peak ${show(most)}`, onkeydown,
      onpointerleave: () => change({ hover: null }), onpointermove: (e) => go((e.offsetX / e.currentTarget.clientWidth) * points.length - 0.5) },
    h('svg', { viewBox: `0 0 ${points.length} 60`, preserveAspectRatio: 'none' },
      h('path.area', { d: runs(points).map((run) => `${line(run)}V60H${run[0][0]}Z`).join('') }), h('path', { d: runs(points).map(line).join('') }),
      limit > 0 && h('path.limit', { d: `M0 ${y(limit)}H${points.length}` }), S.hover != null && h('path.cross', { d: `M${at + 0.5} 0V60` })),
    limit > 0 && h('span.note', { style: { top: `${Math.min(80, y(limit) / 0.6)}%` } }, 'guaranteed')), timeAxis(...range));
}

// `guaranteed` has limits by the names of figures.
export const plots = (of, guaranteed = {}, title = 'Resource usage') => historyPlots(`${of}/history?since=${S.since}`, FIGURES, title, guaranteed);

// Each figure has a label, a field of the response and a format.
export function historyPlots(path, figures, title, guaranteed = {}) {
  const isUsage = figures === FIGURES, history = get(path, S.since === '10m' || S.since === '1h' ? 10e3 : 60e3);
  const spans = h('span.tabs', Object.entries(SPANS).map(([since, label]) => h('button', { 'aria-pressed': String(S.since === since), onclick: () => change({ since, hover: null }) }, label)));
  if (!history) return section(title, spans, missing(path));
  // A young history is spread over the whole width.
  const known = history[figures[0][1]], first = Math.max(0, Math.min(known.findIndex((v) => v != null), known.length - POINTS_MIN)), count = known.length - first;
  const moment = (i) => (history.step_ms > 10e3 ? date : time)(history.from_ms + (first + i) * history.step_ms);
  const all = figures.map(([name, key, show]) => ({ name, points: history[key].slice(first), show: (v) => (v == null ? 'unknown' : show(v)), limit: guaranteed[key], isBytes: key.includes('bytes') }))
    .filter(({ name, points }) => !isUsage || name !== 'Requests' || points.some(Boolean));
  const range = [first, known.length].map((i) => history.from_ms + i * history.step_ms);
  const rows = known.slice(first).map((_, i) => count - 1 - i).filter((_, i) => i % Math.ceil(count / 12) === 0);
  return section([title, note(` since ${moment(0)}`)], spans, h('div.plots', all.map((figure) => plot(figure, moment, range))),
    history.partial && h('p.note', `Incomplete data: no response from ${(isUsage && history.unreachable.join(', ')) || 'some nodes'}.`),
    h('details', h('summary.note', 'Show as table'), table('Metrics', ['Time', ...all.map((p) => `#${p.name}`)], rows, (i) => [moment(i), ...all.map((p) => p.show(p.points[i]))])));
}
