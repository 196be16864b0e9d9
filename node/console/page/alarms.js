// Alarms, their mutes, and the sinks that are told.
import { S, bare, get, items, seesCluster } from './state.js';
import { h, acts, age, command, copy, missing, note, opens, page, section, state, table } from './parts.js';
import { simple } from './form.js';
import { duration, named, sentence, words } from './words.js';

const FORMATS = [['', 'By the address'], 'cloudevents', 'slack', 'discord', 'ntfy', 'otlp'];
// Without a tenant, a request is about the caller's own, or about the whole cluster.
const of = (tenant) => (tenant ? `?tenant=${encodeURIComponent(tenant)}` : '');
const line = (tenant, ...more) => bare(!!tenant && ['--tenant', tenant], more);
const sinkPath = (name, tenant, rest = '') => `v1/sinks/${encodeURIComponent(name)}${rest}${of(tenant)}`;
const form = (id, name, tenant) => [id, name, ...tenant ? [tenant] : []];

export function alarms() {
  const all = get('v1/alarms', 5e3), sinks = items('v1/sinks', 5e3);
  return page('Alarms', { acts: [opens('Mute', 'member', ['alarm-mute']), opens('New sink', 'admin', ['sink-create'], 'main')] },
    section('Not well', all?.count > all?.items.length && `The most urgent of ${all.count}`, !all ? missing('v1/alarms') : !all.count ? h('p.soft', 'All is well.')
      : table('Alarms', ['What', '~Problem', 'Since', ''], all.items, (a) => [state(a.muted_until_ms ? 'off' : 'bad', `${a.kind} ${a.name}`), sentence(a.reason), age(a.since_ms),
        a.muted_until_ms ? note('muted for ', age(a.muted_until_ms)) : acts(opens('Mute', 'member', ['alarm-mute', `${a.kind}/${a.name}`]))]), command(bare('alarm', 'list'))),
    all?.mutes.length > 0 && section('Muted', null, table('Mutes', ['What', 'In', 'For', '~Why', ''], all.mutes,
      (m) => [m.what, m.tenant || 'the cluster', age(m.until_ms), m.why, acts(opens('End', 'member', form('alarm-unmute', m.what, m.tenant)))])),
    section('Sinks', null, !sinks ? missing('v1/sinks') : !sinks.length ? h('p.soft', 'Nobody is told yet. A sink is a chat, a mailbox, a webhook, a syslog server or a broker.')
      : table('Sinks', ['Sink', 'Of', '~Address', 'Gets', '~State', '~Dropped', ''], sinks, (s) => [s.name, s.tenant || 'the cluster', s.target, s.topics.join(', '), s.trouble ? state('bad', s.trouble) : state('ok', 'ok'),
        s.dropped ? state('bad', `${s.dropped.count}, last `, age(s.dropped.last_ms, ' ago'), `: ${s.dropped.reason}`) : '0',
        acts(opens('Test', 'member', form('sink-test', s.name, s.tenant)), opens('Delete', 'admin', form('sink-delete', s.name, s.tenant)))])));
}

export const forms = {
  'alarm-mute': (start) => ({ title: 'Mute alarms', up: ['alarms'], role: 'member', button: (v) => `Mute ${v.what}`,
    fields: [{ id: 'what', label: 'What', needed: true, start, help: 'all, a kind such as volume, one thing such as node/n2, or a code' }, { id: 'ttl', label: 'For', needed: true, start: '2h' }, { id: 'why', label: 'Why' }],
    request: (v) => ['POST', 'v1/alarms/mute', { what: v.what, for_ms: duration(v.ttl), why: v.why }], line: (v) => bare('alarm', 'mute', v.what, '--for', v.ttl, !!v.why && ['--why', v.why]) }),
  'alarm-unmute': (what, tenant) => simple(`End the mute of ${what}`, ['alarms'], 'member', ['POST', `v1/alarms/mute${of(tenant)}`, { what, for_ms: 0 }], line(tenant, 'alarm', 'unmute', what)),
  'sink-create': () => ({ title: seesCluster() ? 'New sink of the cluster' : `New sink of ${S.me.tenant}`, up: ['alarms'], role: 'admin', button: (v) => `Make ${v.name}`,
    fields: [{ id: 'name', label: 'Name', needed: true }, { id: 'address', label: 'Address', needed: true, help: 'https://…, smtp://USER:PASSWORD@HOST?from=…&to=…, or syslog://HOST' },
      { id: 'format', label: 'Format', list: FORMATS }, { id: 'topics', label: 'Gets', needed: true, start: 'alarms', help: 'Of alarms, events, audit, usage and logs' }],
    request: (v) => ['PUT', sinkPath(named(v.name)), { address: v.address, format: v.format || undefined, topics: words(v.topics) }],
    line: (v) => bare('sink', 'create', v.name, 'ADDRESS', !!v.format && ['--format', v.format], '--topic', words(v.topics).join()),
    result: ({ secret }) => secret && [h('p', 'Its requests are signed with this secret, which is shown once.'), h('div.line', h('code.secret', secret), copy(secret, 'Copy the secret'))] }),
  'sink-test': (name, tenant) => simple(`Test ${name}`, ['alarms'], 'member', ['POST', sinkPath(name, tenant, '/test')], line(tenant, 'sink', 'test', name), { intro: 'The list of sinks shows if the test does not arrive.' }),
  'sink-delete': (name, tenant) => simple(`Delete ${name}`, ['alarms'], 'admin', ['DELETE', sinkPath(name, tenant)], line(tenant, 'sink', 'delete', name)),
};
