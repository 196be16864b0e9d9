// The log of a machine, a service, a project or an app.
import { S, change } from './state.js';
import { h, action, answer, command, find, note, told } from './parts.js';
import { date, many, time } from './words.js';

// A line is built once.
const row = (line) => (line.view ||= h('li', { key: line.number, class: line.stream }, h('time', { title: date(line.at_ms) }, time(line.at_ms)),
  line.machine && h('b', line.machine), line.stream === 'stderr' && h('span.sr', 'stderr'), h('span', line.text)));

// A machine keeps its name when it restarts, and a replacement can reuse the name.
export const runsOf = (machines) => machines.filter((m) => m.state === 'running').map((m) => [m.name, m.started_ms]);

// `of` identifies the runs whose lines are mixed: the log is read anew when they change.
export function log(path, line, of = '') {
  const text = S.find.toLowerCase(), whole = S.whole && text.includes(S.whole) ? S.whole : '';
  S.wantedLog = { path, whole, key: JSON.stringify([path, whole, of]) };
  const { lines = [], problem, missing, isOpen, isOver } = S.log?.key === S.wantedLog.key ? S.log : {};
  const found = lines.filter((l) => l.text.toLowerCase().includes(text));
  return [h('div.line.tools', find('Search logs'), text && !whole && action('Include older lines', '', () => change({ whole: text })),
    note(`${many(found.length, 'line')} from ${whole ? 'the full log' : 'recent output'}${isOver ? '' : ', following'}`)),
  problem ? answer('unknown', told(problem)) : missing && answer('unknown', `Logs are missing from unreachable nodes: ${missing}.`),
  h('ol.log', { key: 'log', tabindex: 0, 'aria-label': 'Log' }, found.map(row), !found.length && h('li.soft', isOpen || isOver ? 'No log lines.' : 'Loading…')), command(line)];
}
