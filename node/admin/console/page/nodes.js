// Nodes: how full they are, and taking them out of service.
import { T, bare, get, items, nodes, status, unreached, S } from './state.js';
import { h, age, alertTone, answer, cells, command, facts, joined, listing, mark, meter, missing, opens, page, section, state, stateOf, table, to, worstFirst } from './parts.js';
import { move, sentences, simple, warning } from './form.js';
import { caForms, caSection } from './ca.js';
import { allTenantsTable } from './all-tenants.js';
import { plots } from './plots.js';
import { bytes, capital, cores, env, envText, many } from './words.js';
import { drainForm } from './maintenance.js';
import { drainNotice } from './drain-status.js';

const NODES_SHOWN_MAX = 48;
const path = (name, rest = '') => `v1/nodes/${encodeURIComponent(name)}${rest}`;

export function nodeState(n) {
  if (n.liveness === 'down' || n.liveness === 'unknown') return n.absent_until_ms > S.now ? ['off', 'absent'] : [status()?.writable ? 'bad' : 'unknown', 'unreachable'];
  if (n.liveness === 'suspect') return ['warn', 'suspect'];
  if (n.changing_role) return ['busy', 'changing role'];
  return n.draining && n.machines ? ['busy', 'draining'] : n.role === 'witness' ? ['ok', 'witness'] : n.cordoned ? ['off', 'cordoned'] : ['ok', n.gossip?.raft === 'leader' ? 'leader' : n.role];
}

// Nodes tell their load and their free memory; of the disk, only what is guaranteed is known.
function meters({ capacity: c, free: f, gossip: g }, labels = ['', '', '']) {
  return [meter(labels[0], Math.min(1, g?.load_millis / 1000) * c.cpu_millis, c.cpu_millis, c.cpu_millis - f.cpu_millis, true),
    meter(labels[1], Math.max(0, c.memory_bytes - g?.memory_available_bytes), c.memory_bytes, c.memory_bytes - f.memory_bytes)];
}

function box(n) {
  const [tone, word] = nodeState(n), isOut = unreached().has(n.name), [running = 0, frozen = 0, stopped = 0, failed = 0] = n.gossip?.machines_by_state || [];
  const some = (count, ...what) => Array(Math.min(count, 60)).fill(['Machine', ...what]);
  const machines = isOut ? some(n.machines, 'unknown', 'unreachable') : [some(failed, 'bad', 'failed'), some(frozen, 'warn', 'frozen'), some(running, 'ok', 'running'), some(stopped, 'off', 'stopped')].flat();
  return h('div.node', { class: isOut ? 'stale' : '' }, h('div.line', mark(tone), to('nodes', n.name), h('span.end.note', word, n.machines > 0 && `, ${many(n.machines, 'machine')}`)),
    meters(n, ['CPU', 'Memory']), machines.length > 0 && cells(machines));
}

export function zones(all) {
  const shown = worstFirst(all, (n) => [nodeState(n)[0] === 'off' ? 'busy' : nodeState(n)[0]]).slice(0, NODES_SHOWN_MAX), names = [...new Set(shown.map((n) => n.zone))].sort();
  return section('Capacity', h('span.line.key', h('i'), 'used', h('b'), 'guaranteed', h('u'), 'machine'),
    names.map((zone) => [names.some(Boolean) && h('h3.zone', zone || 'No zone'), h('div.zones', shown.filter((n) => n.zone === zone).map(box))]),
    all.length > shown.length && h('p.note', `Showing ${shown.length} of ${all.length} nodes, unhealthy nodes first.`));
}

function node(name) {
  const n = get(path(name), 5e3), here = `${T('machines')}?node=${encodeURIComponent(name)}`, machines = items(here), use = plots(path(name), {}, 'Usage by machines');
  if (!n) return page(name, { up: ['nodes'] }, missing(path(name)));
  const combined = allTenantsTable('machines', 'Machines', `?node=${encodeURIComponent(name)}`);
  const wrong = (status()?.unwell || []).filter((t) => t.kind === 'node' && t.name === name), given = (k) => n.capacity[k] - n.free[k], out = unreached();
  return page(name, { up: ['nodes'], mood: nodeState(n), sub: [`${capital(n.role)} at ${n.address}, ${n.liveness} for `, age(n.liveness_since_ms) || 'an unknown time'],
    acts: [n.cordoned ? opens('Uncordon', 'operator', ['node-uncordon', name]) : opens('Cordon', 'operator', ['node-cordon', name]),
      n.unapproved?.length > 0 && opens('Approve labels', 'operator', ['node-approve', name]),
      opens('Edit', 'operator', ['node-update', name]), opens('Dedicate', 'operator', ['node-dedicate', name]),
      n.role === 'worker' && opens('Promote', 'operator', ['node-promote', name]), n.role === 'voter' && opens('Demote', 'operator', ['node-demote', name]),
      opens('Drain', 'operator', ['node-drain', name]), opens('Remove', 'operator', ['node-remove', name])] },
  n.unapproved?.length > 0 && answer('warn', `Constraints ignore these values until an operator approves them: ${n.unapproved.join(', ')}`),
  drainNotice(n),
  wrong.map((t) => answer(alertTone(t), t.severity && `${capital(t.severity)}: `, t.reason, t.next && `\nhint: ${t.next}`)),
  h('div.split', { key: 'split' }, h('div', section('Host', 'all processes', meters(n, ['CPU', 'Memory']),
    n.gossip && h('p.note', `Load: ${(n.gossip.load_millis / 1000).toFixed(1)} per core`)), use, combined ? section('Machines', null, combined)
    : section(`Machines in tenant ${S.tenant}`, `${n.machines} across all tenants`, !machines ? missing(here) : machines.length
    ? table('Machines', ['Machine', 'State', '#Memory'], worstFirst(machines, stateOf), (m) => [to('machines', m.name), state(...stateOf(m, out)), bytes(m.status.memory_bytes)]) : h('p.soft', 'None.'))),
  h('div', section('Details', null, facts([['Zone', n.zone], ['Dedicated to', n.dedicated_to], ['CPU', `${cores(given('cpu_millis'))} of ${cores(n.capacity.cpu_millis)} guaranteed`],
    ['Memory', `${bytes(given('memory_bytes'))} of ${bytes(n.capacity.memory_bytes)} guaranteed`], ['Disk', bytes(n.capacity.disk_bytes)], ['Raft role', n.gossip?.raft],
    ['Version', n.gossip?.version], ['Kernel', n.gossip?.kernel], ['Architecture', n.architecture], ['NAT address', n.gossip?.public_address],
    ['Labels', joined(Object.entries(n.labels).map((pair) => pair.join('=')))], ['Only copy of', n.last_copies?.join(', ')]]), command(bare('node', 'inspect', name))))));
}

export function nodesPage(name) {
  if (name) return node(name);
  const all = nodes(5e3);
  return listing('Nodes', { path: 'v1/nodes', list: all && worstFirst(all, nodeState), line: bare('node', 'list'), none: ['No nodes', 'This node has not synced with the cluster yet.'],
    acts: [opens('Relocate', 'operator', ['node-relocate']), opens('Balance', 'operator', ['node-balance'])],
    heads: ['Node', 'State', 'Zone', !!all?.some((n) => n.dedicated_to) && 'Tenant', 'Address', 'CPU', 'Memory', '#Machines', 'Version'],
    row: (n) => [to('nodes', n.name), state(...nodeState(n)), n.zone, n.dedicated_to, n.address, ...meters(n), n.machines, n.gossip?.version] },
  h('section', h('h2', 'Add a node'), h('p.soft', 'Create a join token, then run the printed command on the new host.'), command(bare('token', 'create'))), caSection());
}

const moves = ({ moves: machines = [], volumes = [] }) => (machines.length + volumes.length
  ? [[...machines].sort((a, b) => !a.reason - !b.reason).slice(0, 100).map(move), volumes.map((v) => (v.to ? sentences(`Volume ${v.tenant}/${v.volume}: ${v.from} → ${v.to}`) : warning(`Volume ${v.tenant}/${v.volume} cannot move: ${v.reason}`)))] : sentences('No machines need to move'));
const verb = (word, intro, more) => (name) => simple(`${capital(word)} ${name}`, ['nodes', name], 'operator', ['POST', path(name, `/${word}`)], bare('node', word, name), { intro, ...more });

/** @param {string} name */
function updateForm(name) {
  const n = get(path(name), 2e3);
  /** @param {{zone: string, labels: string}} values */
  const patch = (values) => {
    const labels = env(values.labels);
    return { zone: values.zone === n.zone ? undefined : values.zone,
      labels: Object.fromEntries([...labels].filter(([key, value]) => n.labels[key] !== value)),
      remove_labels: Object.keys(n.labels).filter((key) => !labels.has(key)) };
  };
  /** @param {ReturnType<typeof patch>} body */
  const flags = (body) => [body.zone !== undefined && ['--zone', body.zone],
    Object.entries(body.labels).map((pair) => ['--label', pair.join('=')]), body.remove_labels.map((key) => ['--remove-label', key])];
  return n && { title: `Edit ${name}`, up: ['nodes', name], role: 'operator', revision: n.revision, button: 'Save', intro: 'The node cannot override the fields that you change.',
    fields: [{ id: 'zone', label: 'Zone', now: n.zone }, { id: 'labels', label: 'Labels', area: 4, now: envText(n.labels), help: 'One KEY=VALUE per line' }],
    request: (v) => ['PATCH', path(name), patch(v)], line: (v) => bare('node', 'update', name, flags(patch(v))) };
}

/** @param {string} name */
function dedicateForm(name) {
  const n = get(path(name), 2e3);
  return n && { title: `Dedicate ${name}`, up: ['nodes', name], role: 'operator', button: 'Save', says: (result) => result.warnings?.map((text) => warning(text)),
    fields: [{ id: 'tenant', label: 'Tenant', now: n.dedicated_to || '', help: 'Leave empty to share the node' }],
    request: (v) => ['PUT', path(name, '/tenant'), { tenant: v.tenant || undefined }], line: (v) => bare('node', 'dedicate', name, v.tenant ? ['--tenant', v.tenant] : '--clear') };
}

/** @param {string} name */
function removalWarning(name, { lost = [], possibly_lost: possible = [], to_hand_over: pending = [] }) {
  const texts = [get(path(name), 5e3)?.removal_warning, lost.length && `The node has the only copy of ${lost.join(', ')}`,
    possible.length && `The node may have the only copy of ${possible.join(', ')}`,
    pending.length && `The node must first hand over ${pending.join(', ')}`].filter(Boolean);
  return texts.length > 0 && warning(capital(texts.join('. ')));
}

export const forms = {
  ...caForms,
  'node-update': updateForm,
  'node-dedicate': dedicateForm,
  'node-relocate': () => simple('Relocate misplaced machines', ['nodes'], 'operator', ['POST', 'v1/relocate'], bare('node', 'relocate'), { says: moves }),
  'node-cordon': verb('cordon', 'Stops scheduling new machines on this node. Existing machines keep running.'),
  'node-uncordon': verb('uncordon', 'Resumes scheduling machines on this node.'),
  'node-drain': (name) => drainForm(name, moves),
  'node-balance': () => simple('Balance nodes', ['nodes'], 'operator', ['POST', 'v1/balance'], bare('node', 'balance'), { says: moves }),
  'node-remove': (name) => ({ title: `Remove ${name}`, up: ['nodes'], role: 'operator', button: `Remove ${name}`, confirm: name, intro: 'Removes the node and permanently revokes its certificate.',
    says: (loss) => removalWarning(name, loss),
    fields: [{ id: 'force', label: 'Remove even if the node has machines or the only copy of data', check: true, help: 'Data that exists only on this node will be lost' }],
    request: (v) => ['DELETE', path(name, `?report=true${v.force ? '&force=true' : ''}`)], line: (v) => bare('node', 'remove', name, !!v.force && '--force') }),
};
