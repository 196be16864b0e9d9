// What is wrong, what may fail, how full: in this order.
import { S, T, activeAlerts, bare, hitch, href, items, may, nodes, ownTenant, refusal, seesCluster, staleness, status, unreached } from './state.js';
import { h, age, alertTone, command, copy, link, mark, missing, note, opens, page, progress, section } from './parts.js';
import { acknowledgeButton } from './alarms.js';
import { eventList, notableEvents } from './events.js';
import { zones } from './nodes.js';
import { quota } from './people.js';
import { plots } from './plots.js';
import { unitRisks } from './protection.js';
import { serviceState } from './services.js';
import { capital, many, phaseText, shareDone } from './words.js';

const PAGES = { machine: 'machines', node: 'nodes', project: 'projects', service: 'services', volume: 'volumes', tenant: 'tenants' };
// The form that resolves an alert, by the alert's code.
const HELPS = new Map([['update', ['Roll back', 'deployer', (name) => ['service-rollback', name]]],
  ['failover-blocked', ['Accept loss', 'member', (name) => ['volume-accept-loss', name]]],
  ['stopped', ['Move', 'member', (name) => ['machine-move', name]]], ['misplaced', ['Relocate', 'operator', () => ['node-relocate']]]]);

export function placeOf({ kind, name, code }) {
  const [tenant, own] = name.includes('/') ? name.split('/') : [S.tenant, name];
  const route = name.slice(name.indexOf('/') + 1);
  if (kind === 'route') return { tenant, own: route, at: href(['domains', route], tenant) };
  if (/^(site|standby)-/.test(code)) return { tenant, own, at: href(['sites'], kind === 'tenant' ? tenant : undefined, null) };
  return { tenant, own, at: href(kind === 'certificate' ? ['domains'] : PAGES[kind] ? [PAGES[kind], kind === 'tenant' ? tenant : own] : ['nodes'], tenant) };
}

function trouble(t) {
  // A past failure, such as an update that was rolled back, needs no further repair.
  const { tenant, own, at } = placeOf(t), [label, role, form] = (tenant === S.tenant && !t.can_acknowledge && HELPS.get(t.code)) || [];
  return h('li', { key: t.key || `${t.kind} ${t.name} ${t.code}` }, mark(alertTone(t)),
    h('div', h('h2', h('a', { href: at }, `${capital(t.kind)} ${tenant === S.tenant && t.kind !== 'tenant' ? own : t.name}`), h('span.state.note', { class: alertTone(t) }, t.severity)),
      // A shell would run all alternatives of a hint in sequence, so those get no copy button. Nor do another site's, which lack --site.
      h('p.soft', t.reason), t.next && h('div.command', h('code.hint', t.next), !t.next.includes(';') && !S.site && copy(t.next, 'Copy hint'))),
    h('div.do', acknowledgeButton(t) || (form && may(role) ? opens(label, role, form(own)) : h('a.button', { href: at }, 'View')), t.since_ms && note('for ', age(t.since_ms))));
}

function clusterRisks({ tolerance, voters }, all) {
  const up = all.filter((n) => n.liveness === 'alive' && voters.some((v) => v.name === n.name)), inZones = [...new Set(up.map((n) => n.zone))].filter(Boolean);
  const found = [tolerance === 0 && [['nodes'], 'One voter failure would block all writes.'],
    ...inZones.filter((zone) => tolerance > 0 && up.filter((n) => n.zone !== zone).length <= voters.length / 2).map((zone) => [['nodes'], `Losing zone ${zone} would block all writes.`, 'The other zones have too few voters for a quorum.']),
    ...all.filter((n) => n.last_copies?.length).map((n) => [['nodes', n.name], `${n.name} has the only copy of ${many(n.last_copies.length, 'volume')}.`, n.last_copies.slice(0, 5).join(', ')])].filter(Boolean);
  return found.slice(0, 20).map(([path, title, text]) => h('li', mark('warn'), h('p', link(path, title), h('span.soft', text))));
}

function risks(cluster, all) {
  const rows = [...unitRisks(), ...cluster && all ? clusterRisks(cluster, all) : []];
  return rows.length > 0 && section('Risks', 'single points of failure', h('ul.rows', rows));
}

function underWay() {
  const isRunning = (op) => op.state === 'running', task = (name, value) => h('div.line', h('strong', name), h('span.end', value));
  const changing = T('services?steady=false');
  const operations = (items('v1/operations') || []).filter(isRunning), updates = (items(changing) || []).filter((s) => serviceState(s)[0] === 'busy');
  if (operations.length) items('v1/operations', 1e3);
  if (updates.length) items(changing, 2e3);
  const replaced = (s) => s.machines.filter((m) => m.ready && m.template === s.template).length;
  return operations.length + updates.length > 0 && section('In progress', null,
    updates.slice(0, 10).map((s) => link(['services', s.name], task(`${s.name}: ${serviceState(s)[1]}`, `${replaced(s)}/${s.wanted}`), progress(replaced(s) / (s.wanted || 1), s.name))),
    operations.slice(0, 10).map((op) => h('div.node', task(`${capital(op.kind)} ${op.subject}`, age(op.created_ms)), progress(shareDone(op), op.subject), note(phaseText(op)))));
}

export function overview() {
  const { items: found, count } = activeAlerts() || {}, cluster = status(), all = nodes(10e3), tenant = !seesCluster() && ownTenant();
  const side = h('div', underWay(), section('Recent events', link(['events'], 'All events'), eventList(notableEvents(S.events, 8)))), use = plots(seesCluster() ? 'v1' : T());
  if (!found) return page('Overview', {}, missing(seesCluster() ? 'v1/status' : 'v1/alerts'));
  const isOld = S.lost || staleness() != null || hitch();
  const title = isOld ? 'Last known state' : count ? many(count, 'active alert') : 'No active alerts';
  const sub = cluster ? `${many(cluster.machines.total, 'machine')} on ${many(all?.length ?? cluster.nodes.alive, 'node')}. ${isOld ? '' : `${capital(cluster.summary)}.`}`
    : tenant?.used && `${tenant.name} has ${many(tenant.used.machines, 'machine')}.`;
  return page(title, { sub }, h('div.split', { key: 'split' }, h('div', found.length > 0 && h('ul.box.troubles', found.slice(0, 100).map(trouble)),
    cluster?.unreachable.length > 0 && h('p.answer', mark('unknown'), `No response from ${cluster.unreachable.join(', ')}: some alerts may be missing.`),
    !isOld && risks(cluster, all), cluster && all && zones(all), tenant && section('Quota', null, quota(tenant)), use), side));
}

// At the head of every page, when this node is gone or cut off.
export function banner() {
  const { node = S.site && !S.lost ? `The node at ${S.site}` : 'This node' } = status() || {}, all = nodes() || [], out = unreached(), names = (list) => list.map((n) => n.name).join(', ') || 'none';
  if (!S.lost && staleness() == null) return null;
  // The last report of a lost node may be outdated, so voters that it could not reach are listed too.
  const others = all.filter((n) => n.role === 'voter' && n.name !== node && (S.lost || out.has(n.name)))
    .sort((a, b) => out.has(a.name) - out.has(b.name)).slice(0, 3), host = (n) => n.address.replace(/:\d+$/, '');
  const asked = S.known.get(seesCluster() ? 'v1/status' : T())?.at ?? S.now;
  return h('section.box.banner', { key: 'banner' }, mark('unknown'), h('div',
    h('h2', { role: 'alert' }, S.lost ? `${node} is not responding` : out.size ? `${node} cannot reach ${out.size} of ${all.length} nodes` : `${node} cannot reach the cluster`),
    h('p.soft', S.lost ? 'Reconnecting… Machines keep running if only the daemon is down. You can also open the console on another voter.'
      : `The console is read-only: ${refusal('auditor')}. Exclusive machines on this side that could start elsewhere are frozen until quorum is restored. Other machines keep running.`),
    h('dl', [['Last updated', age(asked - (staleness() ?? 0), ' ago')], ...!S.lost && all.length ? [['Reachable', names(all.filter((n) => !out.has(n.name)))], ['Unreachable', names(all.filter((n) => out.has(n.name)))]] : [],
      ...others.length ? [['Other voters', others.map((n) => `${n.name} at ${host(n)}`).join(', ')]] : []].map(([k, v]) => h('div', h('dt.note', k), h('dd', v)))),
    others.length > 0 && [h('p.note', 'To open the console on another voter, run this there:'), command(bare('ui'))]));
}
