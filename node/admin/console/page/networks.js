// Networks: who is in them, who reaches whom, what is dropped, and the paths between nodes.
import { S, T, change, cli, get, items, one, seesCluster } from './state.js';
import { h, answer, command, facts, listing, mark, missing, onNode, opens, page, section, state, table, to } from './parts.js';
import { simple } from './form.js';
import { lines, named, number, words } from './words.js';

function trace({ members }) {
  const names = members.map((m) => m.machine).slice(0, 1000), { from = names[0], to: target = names[1], port = '' } = S.trace;
  if (names.length < 2) return null;
  const put = (key) => (e) => change({ trace: { ...S.trace, [key]: e.target.value.trim() } });
  const choice = (label, key, value) => h('label.line', label, h('select', { oninput: put(key) }, names.map((name) => h('option', { value: name, selected: name === value }, name))));
  const path = one('machines', from, `/trace?to=${encodeURIComponent(target)}&protocol=${port ? `tcp&port=${encodeURIComponent(port)}` : 'icmp'}`), found = get(path);
  return section('Connectivity check', null, h('div.line.tools', choice('From', 'from', from), choice('to', 'to', target), h('input', { 'aria-label': 'TCP port', placeholder: 'TCP port (empty: ping)', value: port, oninput: put('port') })),
    found ? [h('p', h('strong', `${from} ${found.reaches ? 'can reach' : 'cannot reach'} ${target}.`)), h('ul.checks', found.hops.map((hop) => h('li.line', mark(hop.passes ? 'ok' : 'bad'), `${hop.at}: ${hop.what}`)))] : missing(path),
    command(cli('network', 'trace', from, target, !!port && ['--tcp', port])));
}

function network(name) {
  const n = get(one('networks', name), 5e3);
  if (!n) return page(name, { up: ['networks'] }, missing(one('networks', name)));
  const nodes = n.nodes || [], drops = nodes.flatMap(({ node, drops: all }) => Object.entries(all).filter(([, count]) => count).map(([why, count]) => [node, why, number(count)]));
  const paths = nodes.flatMap(({ node, paths: all }) => all.map((p) => [node, p.to, state(p.via ? 'warn' : 'ok', p.via ? `via ${p.via}` : p.way), p.rtt_us == null ? '' : `${(p.rtt_us / 1000).toFixed(1)} ms`, number(p.packets), number(p.lost), p.mtu]));
  return page(name, { up: ['networks'], sub: n.subnets.join(', '), acts: [opens('Delete', 'member', ['network-delete', name]), opens('Firewall', 'member', ['network-firewall', name], 'main')] },
    nodes.filter((it) => it.trouble).map((it) => answer('warn', `${it.node}: ${it.trouble}`)),
    section('Machines', null, n.members.length ? table('Machines', ['Machine', 'Addresses', seesCluster() && 'Node'], n.members, (m) => [to('machines', m.machine), m.addresses.join(', '), onNode(m.node)]) : h('p.soft', 'None.')),
    n.reach && section('External access', null, facts([['LAN interface', n.reach.attached], ['Routes', n.reach.routes?.map((it) => it.to).join(', ')],
      ['Floating addresses', n.reach.floating?.map((it) => `${it.name} (${it.addresses.join(', ')})`).join(', ')], ['VPN clients', n.reach.vpn_clients?.join(', ')]])),
    section('Firewall', null, n.firewall.length ? h('ol.rows', n.firewall.map((rule) => h('li', rule))) : h('p.soft', 'No rules.')), trace(n),
    drops.length > 0 && section('Dropped frames', null, table('Dropped frames', ['Node', 'Reason', '#Frames'], drops)),
    paths.length > 0 && section('Paths between nodes', null, table('Paths', ['From', 'To', 'Path', '#Round trip', '#Packets', '#Lost', '#MTU'], paths)));
}

export const networks = (name) => (name ? network(name) : listing('Networks', { path: T('networks'), list: items(T('networks')), line: cli('network', 'list'), acts: opens('New network', 'member', ['network-create'], 'main'),
  none: ['No networks yet', 'A network connects machines across nodes.', cli('network', 'create', 'lan')], heads: ['Network', 'Subnets', '#Machines', '#Rules'],
  row: (n) => [to('networks', n.name), n.subnets.join(', '), n.members.length, n.firewall.length] }));

export const forms = {
  'network-create': () => ({ title: 'New network', up: ['networks'], button: (v) => `Create ${v.name}`,
    fields: [{ id: 'name', label: 'Name', needed: true }, { id: 'subnets', label: 'Subnets', help: 'Example: 10.20.0.0/24. Leave empty to assign a subnet automatically' }],
    request: (v) => ['POST', T('networks'), { name: named(v.name), subnets: words(v.subnets) }], line: (v) => cli('network', 'create', v.name, words(v.subnets).map((it) => ['--subnet', it])) }),
  'network-delete': (name) => simple(`Delete ${name}`, ['networks'], 'member', ['DELETE', one('networks', name)], cli('network', 'delete', name)),
  'network-firewall'(name) {
    const n = get(one('networks', name), 2e3);
    return n && { title: `Firewall rules for ${name}`, up: ['networks', name], revision: n.revision, button: 'Apply', fields: [{ id: 'rules', label: 'Rules', area: 8, help: 'One rule per line', now: n.firewall.join('\n') }],
      request: (v) => ['PUT', one('networks', name, '/firewall'), { rules: lines(v.rules) }], line: (v) => cli('network', 'firewall', name, lines(v.rules).length ? lines(v.rules) : '--clear') };
  },
};
