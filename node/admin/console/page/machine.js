// One machine: figures, log, terminal, moves, and its forms.
import { S, T, change, cli, get, items, may, nodes, one, seesCluster, unreached } from './state.js';
import { h, action, age, answer, command, empty, facts, joined, link, missing, note, onNode, opens, page, section, stateOf, table, tabs, to } from './parts.js';
import { move, sentences, simple, warning } from './form.js';
import { log } from './log.js';
import { plots } from './plots.js';
import * as spec from './spec.js';
import { bytes, capital, cores, envText, imageOf, many, portText, quote, withoutColours } from './words.js';
import { domainLink } from './links.js';
import { placementFacts } from './placement.js';
import { sitePath } from './site-paths.js';

const volumesOf = (m) => (m.spec.volumes || []).map((mount) => mount.split(':')[0]);
const folderText = (mount) => {
  const [digest, path = '/'] = mount.split(':');
  return `${items(T('images'))?.find((image) => image.digest === digest)?.name ?? digest.slice(0, 12)} at ${path}`;
};

// The facts that machines and services share.
export const specFacts = (s) => [['CPU', `${cores(s.cpu_millis)} guaranteed`], ['Memory', `${bytes(s.memory_bytes)} guaranteed`],
  ['Memory limit', s.burst_memory_bytes && bytes(s.burst_memory_bytes)],
  ['Command', s.command?.map(quote).join(' ')], ['Ports', s.publish?.map(portText).join(', ')], ['Domains', joined((s.domains || []).map(domainLink))],
  ['Volumes', joined(volumesOf({ spec: s }).map((name) => to('volumes', name)))], ['Project', s.labels?.project && to('projects', s.labels.project)], ['App', s.labels?.app && to('apps', s.labels.app)],
  ['Read-only folders', s.folders?.map(folderText).join(', ')],
  ['Labels', Object.entries(s.labels || {}).filter(([k]) => !['service', 'project', 'app'].includes(k)).map((pair) => pair.join('=')).join(', ')],
  ...placementFacts(s),
  ['Variables', envText(s.env) && h('details', h('summary', many(Object.keys(s.env).length, 'variable')), h('p.lines', envText(s.env)))]];

function figures(m) {
  const runs = [...m.status.past_runs || []].reverse(), loss = m.spec.on_loss === 'wait' || m.spec.node ? 'waits for the node to return'
    : volumesOf(m).length ? 'restarts from the latest volume copies, if any' : 'restarts on another node with an empty disk';
  return h('div.split', h('div', plots(one('machines', m.name), { cpu_millis: m.spec.cpu_millis, memory_bytes: m.spec.memory_bytes }),
    runs.length > 0 && section('Past runs', null, table('Past runs', ['Ended', '#Exit code', '~Reason'], runs, (r) => [age(r.ended_ms, ' ago'), r.exit_code, [r.reason, h('p.note.lines', r.last_lines?.map(withoutColours).join('\n'))]]))),
  h('div', section('Details', null, facts([['Service', m.spec.labels?.service && to('services', m.spec.labels.service)], ...specFacts(m.spec),
    ['Networks', joined((m.interfaces || []).map((i) => [to('networks', i.network), ` ${i.addresses.join(' ')}`]))], ['Restarts', m.status.restarts], ['On node failure', loss]]),
  command(cli('machine', 'inspect', m.name)))));
}

// The terminal is a page of its own: its library needs styles that this page forbids.
function terminal(m, verb) {
  if (!may('member')) return empty('Permission denied', 'The terminal requires the member role or higher.');
  if (unreached().has(m.placement?.node)) return empty(`${m.placement.node} is unreachable`, 'To use the terminal, open the console on a voter that can reach that node.');
  const program = S.program || '/bin/sh', query = { path: sitePath(S.site, one('machines', m.name, `/${verb}`)), program: verb === 'exec' ? program : '', reader: S.reader ? 'yes' : '' };
  const src = `console/terminal.html?${Object.entries(query).map(([k, v]) => `${k}=${encodeURIComponent(v)}`).join('&')}`;
  return [h('div.line.tools', verb === 'exec' && h('input', { 'aria-label': 'Command', value: S.typing ?? program, oninput: (e) => { S.typing = e.target.value; }, onchange: (e) => change({ program: e.target.value.trim(), typing: null }) }),
    action('Reconnect', '', () => change({ again: S.now })), h('label.line', h('input', { type: 'checkbox', checked: S.reader, onchange: (e) => change({ reader: e.target.checked }) }), 'Screen reader mode'),
    note('Press Shift-F6 to move focus out of the terminal.')),
  h('iframe.term', { key: `${src} ${S.again}`, src, title: `Terminal of ${m.name}` }), command(verb === 'exec' ? cli('exec', '-it', m.name, program) : cli('machine', 'console', m.name))];
}

const screen = (m) => (may('member') ? [h('div.line.tools', action('Reconnect', '', () => change({ again: S.now })), note('Press Shift-F6 to move focus out of the screen.')),
  h('iframe.term', { key: `screen ${S.again}`, src: `console/screen.html?path=${encodeURIComponent(sitePath(S.site, one('machines', m.name, '/exec')))}`, title: `Screen of ${m.name}` })]
  : empty('Permission denied', 'The screen requires the member role or higher.'));

const moves = (m) => (m.moves?.length ? table('Past moves', ['When', seesCluster() && 'From', seesCluster() && 'To', '#Downtime'], [...m.moves].reverse(), (x) => [age(x.at_ms, ' ago'), x.from, x.to, x.outage_ms == null ? '' : `${x.outage_ms} ms`])
  : empty('No moves yet', 'A move transfers the machine, its disk and its volumes to another node.', cli('machine', 'move', m.name)));

export function machine(name, tab = '') {
  const path = one('machines', name), m = get(path, 3e3);
  if (!m) return page(name, { up: ['machines'] }, missing(path));
  const mood = stateOf(m, unreached()), why = m.status.reason || (mood[0] !== 'ok' && m.waiting), service = m.spec.labels?.service, verb = m.desired === 'stopped' && m.status.state !== 'running' ? 'start' : 'stop';
  const views = { '': figures, log: () => log(`${path}/logs`, cli('logs', '--follow', name), m.status.started_ms), terminal: () => terminal(m, 'exec'), console: () => terminal(m, 'console'), screen, moves };
  return page(name, { up: ['machines'], mood, sub: [imageOf(m), onNode(m.placement?.node, ' on '), mood[0] === 'ok' && m.status.started_ms && [', up for ', age(m.status.started_ms)]],
    acts: [opens('Restart', 'deployer', ['machine-restart', name]), !service && opens(capital(verb), 'deployer', [`machine-${verb}`, name]),
      m.placement?.moving_to ? opens('Cancel move', 'member', ['machine-stay', name]) : opens('Move', 'member', ['machine-move', name]),
      opens('Edit', 'deployer', service ? ['service-change', service] : ['machine-change', name]), opens('Delete', 'member', ['machine-delete', name])] },
  why && answer(mood[0] === 'ok' ? 'warn' : mood[0], why, ' ', link(['machines', name, 'log'], 'View logs')),
  tabs(['machines', name], { '': 'Overview', log: 'Logs', ...(m.spec.kind === 'vm' ? { screen: 'Screen' } : { terminal: 'Terminal' }), console: 'Console', moves: 'Moves' }, tab), h('div', { key: `tab ${tab}` }, (views[tab] || figures)(m)));
}

const verb = (word, intro) => (name) => simple(`${capital(word)} ${name}`, ['machines', name], 'deployer', ['POST', one('machines', name, `/${word}`)], cli('machine', word, name), { intro });

export const forms = {
  'machine-restart': verb('restart', 'Restarts the machine. Data on its disk is preserved.'),
  'machine-start': verb('start', 'Starts the machine.'),
  'machine-stay': (name) => simple('Cancel move', ['machines', name], 'member', ['DELETE', one('machines', name, '/move')], cli('machine', 'move', name, '--cancel')),
  'machine-delete': (name) => simple(`Delete ${name}`, ['machines'], 'member', ['DELETE', one('machines', name)], cli('machine', 'delete', name), { confirm: name, intro: 'Deletes the machine and its disk. Volumes are not deleted.' }),
  'machine-move'(name) {
    const m = get(one('machines', name)), others = (nodes() || []).filter((n) => n.liveness === 'alive' && n.name !== m?.placement?.node).map((n) => n.name);
    return m && { title: `Move ${name}`, up: ['machines', name], button: (v) => (v.to ? `Move to ${v.to}` : 'Move'), intro: 'Moves the machine with its disk and volumes.',
      fields: [
        ...(seesCluster() ? [{ id: 'to', label: 'Node', list: [['', 'Automatic'], ...others] }] : []),
        ...(m.spec.kind === 'vm' ? [{ id: 'cold', label: 'Reboot the guest instead of migrating it live', check: true }] : []),
      ],
      request: (v) => ['POST', one('machines', name, '/move'), { to: v.to || undefined, cold: v.cold ? true : undefined }],
      line: (v) => cli('machine', 'move', name, !!v.to && ['--to', v.to], !!v.cold && '--cold'),
      says: (op) => op.moves?.map(move) };
  },
  'machine-change'(name) {
    const m = get(one('machines', name), 2e3), fields = m && spec.fields(m.spec);
    return fields && { title: `Edit ${name}`, up: ['machines', name], role: 'deployer', fields, revision: m.revision,
      button: (v, dry) => (dry?.changes.by_restart.length ? 'Apply and restart' : 'Apply'),
      request: (v, changed) => ['PATCH', one('machines', name), { spec: spec.patch(changed, v) }], line: (v, changed) => cli('machine', 'update', name, spec.flags(changed, v)),
      says: ({ changes: c }) => [sentences(c.at_once.length && `Applied immediately: ${c.at_once.join(', ')}`, c.by_restart.length && `Requires a restart: ${c.by_restart.join(', ')}`),
        c.new_disk && warning('The machine starts with a new disk. The old disk is quarantined for seven days')] };
  },
  'machine-create'() {
    const fields = spec.fields();
    return fields && { title: 'New machine', up: ['machines'], fields: [spec.nameField, ...fields], button: (v) => `Start ${v.name}`, after: (v) => ['machines', v.name],
      request: (v, _, [name, made] = spec.fresh(fields, v)) => ['POST', T('machines'), { name, spec: made }], line: (v) => cli('machine', 'create', v.name, spec.flags(spec.filled(fields, v), v)) };
  },
};
