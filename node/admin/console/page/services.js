// Services and jobs: their machines, their updates, and their forms.
import { T, cli, get, items, one, seesCluster } from './state.js';
import { h, acts, age, answer, cells, command, facts, joined, listing, mark, missing, note, opens, page, section, state, stateOfStatus, table, tabs, to, worstFirst } from './parts.js';
import { sentences, simple } from './form.js';
import { log, runsOf } from './log.js';
import { specFacts } from './machine.js';
import { plots } from './plots.js';
import * as spec from './spec.js';
import { familiar, imageOf, many, portText, span, whole, withoutColours } from './words.js';
import { lifecycleButtons } from './lifecycle.js';
import { domainLink } from './links.js';
import { alertNotice, replicaTable, serviceAlerts, withAlerts } from './service-health.js';

export function serviceState({ spec: { job }, runs = [], rollout, ready, wanted, machines, template, stopped }) {
  const last = runs.reduce((a, b) => (a?.number > b.number ? a : b), null), count = `${ready}/${wanted} ready`;
  if (job) return !last ? ['off', 'no runs yet'] : !last.ended_ms ? ['busy', 'running'] : last.failure ? ['bad', 'last run failed'] : ['off', 'last run succeeded'];
  if (stopped) return machines.some((m) => m.state === 'running') ? ['busy', 'stopping'] : ['off', 'stopped'];
  if (rollout.state === 'paused') return ['bad', 'update paused'];
  if (rollout.state === 'rolling-back') return ['busy', 'rolling back'];
  if (machines.some((m) => stateOfStatus(m)[0] === 'bad')) return ['bad', count];
  if (rollout.state === 'running') return ['busy', machines.some((m) => m.template !== template) ? 'updating' : 'starting'];
  return ready < wanted ? ['warn', count] : rollout.state === 'rolled-back' ? ['warn', 'rolled back'] : [wanted ? 'ok' : 'off', count];
}
// Machines become ready without an event.
const pace = (...services) => (services.some((s) => !['ok', 'off'].includes(serviceState(s)[0])) ? 1e3 : Infinity);
export function serviceList() {
  const all = items(T('services'));
  return all && items(T('services'), pace(...all) * (all.length > 50 ? 5 : 1));
}

export const serviceHeads = ['Service', 'State', 'Machines', 'Image', 'Endpoints', ''];
export const serviceRow = (s) => [to('services', s.name), state(...withAlerts(serviceState(s), serviceAlerts(s))), cells(s.machines.map((m) => [m.name, ...stateOfStatus(m)])), imageOf(s, s.spec.machine),
  s.spec.job ? note(s.spec.job.schedule || 'on demand') : joined([...(s.spec.machine.domains || []).map(domainLink), ...(s.spec.machine.publish || []).map(portText)]),
  acts(opens('Edit', 'deployer', ['service-change', s.name]))];

// An update, machine by machine.
export function rollout(s) {
  const phase = (m) => (m.template === s.template ? (m.ready ? ['done', 'ok', 'new, ready'] : ['starting', stateOfStatus(m)[0] === 'bad' ? 'bad' : 'busy', m.reason || 'new, not ready yet'])
    : ['next', 'off', m.leaving ? 'old, draining' : 'old, awaiting replacement']);
  if (s.spec.job || ['done', 'rolled-back'].includes(s.rollout.state) || !s.history?.length) return null;
  const isPaused = s.rollout.state === 'paused', done = s.machines.filter((m) => phase(m)[0] === 'done').length;
  return h('section.box.rollout', { key: `rollout ${s.name}` }, h('div.bar', h('h2', `${s.name}: ${serviceState(s)[1]}`), note(`${done}/${s.wanted} replaced, started `, age(s.rollout.since_ms, ' ago')),
    h('div.end', acts(isPaused && opens('Resume', 'deployer', ['service-resume', s.name]), opens('Roll back', 'deployer', ['service-rollback', s.name])))),
  h('ol', s.machines.slice(0, 48).map((m) => h('li', { class: phase(m)[0] }, h('div.line', mark(phase(m)[1]), to('machines', m.name), h('span.end.note', seesCluster() && m.node)), note(phase(m)[2])))),
  s.rollout.reason && h('p', s.rollout.reason));
}

function figures(s) {
  const { job, scaling, machine } = s.spec, times = (key) => machine[key] * s.wanted;
  const runs = job && section('Runs', job.schedule, table('Runs', ['Run', 'State', 'Started', '#Duration', '~Last output'], [...s.runs || []].sort((a, b) => b.number - a.number), (r) => [r.number,
    !r.ended_ms ? state('busy', 'running') : r.failure ? state('bad', 'failed') : state('off', 'succeeded'), age(r.begun_ms, ' ago'), r.ended_ms ? span(r.ended_ms - r.begun_ms) : '', [r.failure, h('p.note.lines', r.last_lines?.map(withoutColours).join('\n'))]]));
  return h('div.split', h('div', runs, plots(one('services', s.name), { cpu_millis: times('cpu_millis'), memory_bytes: times('memory_bytes') })),
  h('div', section('Details', null, facts([['Version', s.template], scaling && ['Autoscaling', `${scaling.min} to ${scaling.max} machines`], ...specFacts(machine),
    ['Addresses', joined((s.addresses || []).map((a) => [to('networks', a.network), ` ${a.addresses.join(' ')}`]))]]), command(cli('service', 'inspect', s.name)))));
}

function service(name, tab = '') {
  const path = one('services', name), s = get(path, 10e3);
  if (!s) return page(name, { up: ['services'] }, missing(path));
  get(path, pace(s));
  const why = s.waiting || (s.rollout.state === 'rolled-back' && s.rollout.reason);
  return page(name, { up: ['services'], mood: withAlerts(serviceState(s), serviceAlerts(s)), sub: `${s.spec.job ? 'Job' : 'Service'}, image ${imageOf(s, s.spec.machine)}`,
    acts: [!s.spec.job && lifecycleButtons('service', name, [s]), s.spec.job && opens('Run now', 'deployer', ['service-run', name]), s.history?.length > 0 && opens('Roll back', 'deployer', ['service-rollback', name]),
      s.spec.machine.api && opens('Rotate token', 'deployer', ['service-rotate-token', name]),
      opens('Delete', 'member', ['service-delete', name]), opens(s.spec.job ? 'Edit' : 'Edit or scale', 'deployer', ['service-change', name], 'main')] },
  serviceAlerts(s).map(alertNotice), why && !serviceAlerts(s).some((it) => it.reason.includes(why)) && answer('warn', why),
  rollout(s), tabs(['services', name], { '': 'Overview', log: 'Logs' }, tab),
  h('div', { key: `tab ${tab}` }, tab === 'log' ? log(`${path}/logs`, cli('service', 'logs', '--follow', name), runsOf(s.machines)) : [replicaTable(s), figures(s)]));
}

export function services(name, tab) {
  if (name) return service(name, tab);
  const all = serviceList();
  return listing('Services and jobs', { path: T('services'), list: all && worstFirst(all, serviceState), heads: serviceHeads, row: serviceRow, line: cli('service', 'list'),
    acts: opens('New service', 'member', ['service-create'], 'main'),
    none: ['No services yet', 'A service keeps a set number of identical machines running, with rolling updates.', cli('service', 'create', 'web', '--image', 'nginx:1.27', '--replicas', 2)] });
}

const verb = (word, title) => (name) => simple(`${title} ${name}`, ['services', name], 'deployer', ['POST', one('services', name, `/${word}`)], cli('service', word, name));
/** @param {string} name */
const imageTag = (name) => familiar(items(T('images'))?.find((image) => image.name === name)?.reference || name);
const replicas = { id: 'replicas', label: 'Replicas', needed: true };

export const forms = {
  'service-rotate-token': verb('rotate-token', 'Rotate the token and replace the machines of'),
  'service-run': verb('run', 'Run'),
  'service-resume': verb('resume', 'Resume updating'),
  'service-delete': (name) => simple(`Delete ${name}`, ['services'], 'member', ['DELETE', one('services', name)], cli('service', 'delete', name), { confirm: name, intro: 'Deletes the service and its machines. Volumes are not deleted.' }),
  'service-rollback'(name) {
    const s = get(one('services', name)), list = [...s?.history || []].sort((a, b) => b.until_ms - a.until_ms).map((t) => [String(t.number), `${t.number}: ${imageTag(t.machine.image)}`]);
    return s && { title: `Roll back ${name}`, up: ['services', name], role: 'deployer', after: () => ['services', name], button: `Replace ${many(s.wanted, 'machine')}`,
      fields: [{ id: 'to', label: 'Version', needed: true, list }], line: (v) => cli('service', 'rollback', name, '--to', v.to), request: (v) => ['POST', one('services', name, '/rollback'), { to: +v.to }],
      says: ({ spec: { machine } }) => sentences(`Changed fields: ${Object.keys({ ...machine, ...s.spec.machine }).filter((k) => JSON.stringify(machine[k]) !== JSON.stringify(s.spec.machine[k])).join(', ') || 'image'}`) };
  },
  'service-change'(name) {
    const s = get(one('services', name), 2e3), fields = s && spec.fields(s.spec.machine), scales = (changed) => changed.some((f) => f.id === 'replicas');
    if (!fields) return undefined;
    const number = { ...replicas, now: String(s.spec.replicas ?? s.wanted), help: s.spec.scaling ? 'Changing this number disables autoscaling' : 'Machines are spread across zones, then across nodes' };
    return { title: `Edit ${name}`, up: ['services', name], role: 'deployer', after: () => ['services', name], revision: s.revision, fields: s.spec.job || s.spec.every_node ? fields : [number, ...fields],
      intro: s.spec.machine.labels?.project && `Deployments of project ${s.spec.machine.labels.project} keep this change, unless the compose file changes the same setting.`,
      button: (v, dry) => (dry?.changes.by_replacement.length ? `Replace ${many(s.wanted, 'machine')}` : 'Apply'),
      request: (v, changed) => ['PATCH', one('services', name), { spec: { machine: spec.patch(changed, v), ...scales(changed) && { replicas: whole(v.replicas), scaling: null } } }],
      line: (v, changed) => cli('service', 'update', name, scales(changed) && ['--replicas', v.replicas], spec.flags(changed, v)),
      says: ({ changes: c }) => sentences(c.at_once.length && `Applied immediately: ${c.at_once.join(', ')}`, c.by_replacement.length && `Requires a rolling update: ${c.by_replacement.join(', ')}`) };
  },
  'service-create'() {
    const fields = spec.fields();
    return fields && { title: 'New service', up: ['services'], fields: [spec.nameField, { ...replicas, start: '2' }, ...fields], after: (v) => ['services', v.name],
      button: (v) => `Start ${many(+v.replicas || 0, 'machine')}`, line: (v) => cli('service', 'create', v.name, '--replicas', v.replicas, spec.flags(spec.filled(fields, v), v)),
      request: (v, _, [name, machine] = spec.fresh(fields, v)) => ['POST', T('services'), { name, spec: { machine, replicas: whole(v.replicas) } }] };
  },
};
