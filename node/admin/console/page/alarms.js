// Alarms, their mutes, and the sinks that are told.
import { S, bare, get, items, seesCluster } from './state.js';
import { h, acts, age, alertTone, command, copy, missing, note, opens, page, section, state, table } from './parts.js';
import { simple } from './form.js';
import { duration, named, words } from './words.js';

const FORMATS = [['', 'Detect from the address'], 'cloudevents', 'slack', 'discord', 'ntfy', 'otlp'];
// Without a tenant, a request is about the caller's own, or about the whole cluster.
const of = (tenant) => (tenant ? `?tenant=${encodeURIComponent(tenant)}` : '');
const line = (tenant, ...more) => bare(!!tenant && ['--tenant', tenant], more);
const sinkPath = (name, tenant, rest = '') => `v1/sinks/${encodeURIComponent(name)}${rest}${of(tenant)}`;
const form = (id, name, tenant) => [id, name, ...tenant ? [tenant] : []];

/** @param {import('./state.js').Alert} alert */
export const acknowledgeButton = (alert) => alert.can_acknowledge && opens('Acknowledge', 'member', ['alert-acknowledge', alert.key]);

export function alarms() {
  const all = get('v1/alerts', 5e3), sinks = items('v1/sinks', 5e3);
  return page('Alerts', { acts: [opens('Mute', 'member', ['alarm-mute']), opens('New sink', 'admin', ['sink-create'], 'main')] },
    section('Active alerts', all?.count > all?.items.length && `Showing the ${all.items.length} most urgent of ${all.count}`, !all ? missing('v1/alerts') : !all.count ? h('p.soft', 'No active alerts.')
      : table('Alerts', ['Resource', 'Severity', 'Code', '~Problem', 'Age', ''], all.items, (a) => [`${a.kind} ${a.name}`, state(alertTone(a), a.severity), a.code, a.reason, age(a.since_ms),
        acts(acknowledgeButton(a), a.muted_until_ms ? note('muted for ', age(a.muted_until_ms)) : opens('Mute', 'member', ['alarm-mute', a.key || `${a.kind}/${a.name}`]))]), command(bare('alert', 'list'))),
    all?.resolving?.length > 0 && section('Resolving', 'not currently observed, but not yet reported as resolved', table('Resolving alerts', ['Resource', 'Code', '~Last problem'], all.resolving,
      (a) => [`${a.kind} ${a.name}`, a.code, a.reason])),
    all?.mutes.length > 0 && section('Mutes', null, table('Mutes', ['Matches', 'Scope', 'Expires in', '~Reason', ''], all.mutes,
      (m) => [m.what, m.tenant || 'cluster', age(m.until_ms), m.why, acts(opens('Unmute', 'member', form('alarm-unmute', m.what, m.tenant)))])),
    section('Sinks', null, !sinks ? missing('v1/sinks') : !sinks.length ? h('p.soft', 'No sinks yet. Create one to send alerts to chat, email, a webhook, syslog or a message broker.')
      : table('Sinks', ['Sink', 'Scope', '~Address', 'Topics', '~State', '~Dropped', ''], sinks, (s) => [s.name, s.tenant || 'cluster', s.target, s.topics.map((topic) => (topic === 'alarms' ? 'alerts' : topic)).join(', '), s.trouble ? state('bad', s.trouble) : state('ok', 'ok'),
        s.dropped ? state('bad', `${s.dropped.count}, last `, age(s.dropped.last_ms, ' ago'), `: ${s.dropped.reason}`) : '0',
        acts(opens('Test', 'member', form('sink-test', s.name, s.tenant)), opens('Delete', 'admin', form('sink-delete', s.name, s.tenant)))])));
}

export const forms = {
  /** @param {string} key */
  'alert-acknowledge': (key) => simple('Acknowledge alert', ['alerts'], 'member', ['POST', 'v1/alerts/acknowledge', { key }], bare('alert', 'ack', key),
    { intro: `Closes the alert ${key}. The next failure raises it again.` }),
  'alarm-mute': (start) => ({ title: 'Mute alerts', up: ['alerts'], role: 'member', button: (v) => `Mute ${v.what}`,
    fields: [{ id: 'what', label: 'Alerts to mute', needed: true, start, help: '“all”, a resource kind (volume), a resource (node/n2), an alert code or an alert key' }, { id: 'ttl', label: 'Duration', needed: true, start: '2h' }, { id: 'why', label: 'Reason' }],
    request: (v) => ['POST', 'v1/alerts/mute', { what: v.what, for_ms: duration(v.ttl), why: v.why }], line: (v) => bare('alert', 'mute', v.what, '--for', v.ttl, !!v.why && ['--reason', v.why]) }),
  'alarm-unmute': (what, tenant) => simple(`Unmute ${what}`, ['alerts'], 'member', ['POST', `v1/alerts/mute${of(tenant)}`, { what, for_ms: 0 }], line(tenant, 'alert', 'unmute', what)),
  'sink-create': () => ({ title: seesCluster() ? 'New cluster sink' : `New sink for ${S.me.tenant}`, up: ['alerts'], role: 'admin', button: (v) => `Create ${v.name}`,
    fields: [{ id: 'name', label: 'Name', needed: true }, { id: 'address', label: 'Address', needed: true, help: 'https://…, smtp://USER:PASSWORD@HOST?from=…&to=…, or syslog://HOST' },
      { id: 'format', label: 'Format', list: FORMATS }, { id: 'topics', label: 'Topics', needed: true, start: 'alerts', help: 'One or more of alerts, events, audit, usage and logs' }],
    request: (v) => ['PUT', sinkPath(named(v.name)), { address: v.address, format: v.format || undefined, topics: words(v.topics) }],
    line: (v) => bare('sink', 'create', v.name, 'ADDRESS', !!v.format && ['--format', v.format], '--topic', words(v.topics).join()),
    result: ({ secret }) => secret && [h('p', 'Requests to the sink are signed with this secret. Copy it now: it is shown only once.'), h('div.line', h('code.secret', secret), copy(secret, 'Copy secret'))] }),
  'sink-test': (name, tenant) => simple(`Test ${name}`, ['alerts'], 'member', ['POST', sinkPath(name, tenant, '/test')], line(tenant, 'sink', 'test', name), { intro: 'Sends a test message. Delivery errors appear in the sink list.' }),
  'sink-delete': (name, tenant) => simple(`Delete ${name}`, ['alerts'], 'admin', ['DELETE', sinkPath(name, tenant)], line(tenant, 'sink', 'delete', name)),
};
