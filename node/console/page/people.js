// Tenants with their limits, their members, and tokens.
import { S, T, bare, cli, get, href, items, may, one, seesCluster } from './state.js';
import { h, acts, age, command, copy, facts, listing, meter, missing, opens, page, section, table, to } from './parts.js';
import { simple } from './form.js';
import { bytes, cores, duration, exact, millis, named, number, size, whole, words } from './words.js';

const ROLES = [['viewer', 'viewer: sees'], ['deployer', 'deployer: updates, restarts and scales'], ['member', 'member: does all in the tenant'], ['admin', 'admin: also members, tokens, tenants below']];
// Field of a quota, its label and flag, and how it is shown, written and read.
const QUOTA = [['machines', 'Machines', '--machines', number, String, whole], ['cpu_millis', 'CPU', '--cpu', cores, (n) => String(n / 1000), millis],
  ['memory_bytes', 'Memory', '--memory', bytes, exact, size], ['volume_bytes', 'Volumes', '--volumes', bytes, exact, size]];
const tenantPath = (name) => `v1/tenants/${encodeURIComponent(name)}`;

function limits(rows) {
  return table('Limits', ['Of', '#Used', '#At most', 'Full'], rows, ([label, used, most, show]) => [label, used == null ? '' : show(used), most == null ? 'no limit' : show(most), most > 0 && used != null && meter('', used, most)]);
}
export const quota = (t) => limits(QUOTA.map(([key, label, , show]) => [label, t.used?.[key], t.quota[key], show]));

function tenant(name) {
  const t = get(tenantPath(name)), walls = t?.walls || {};
  if (!t) return page(name, { up: ['tenants'] }, missing(tenantPath(name)));
  return page(name, { up: ['tenants'], sub: t.parent && `Below ${t.parent}`,
    acts: [opens('Delete', 'admin', ['tenant-delete', name]), seesCluster() && opens('Placement', 'operator', ['tenant-placement', name]),
      opens('Limits', 'admin', ['tenant-change', name]), h('a.button.main', { href: href(['machines'], name) }, 'See its machines')] },
  h('div.split', { key: 'split' }, h('div', section('Quota', 'with the tenants below it', quota(t)),
    walls.limits && section('Further limits', null, limits(Object.entries(walls.limits).map(([key, { used, most }]) => [key, used, most, key.includes('bytes') ? bytes : number])))),
  h('div', section('Facts', null, facts([['Made', age(t.created_ms, ' ago')], ['Ports', walls.ports?.join(', ')], ['May reach', walls.reach?.join(', ')], ['Own nodes', walls.nodes?.join(', ')],
    walls.require_dedicated && ['Placement', 'Dedicated nodes only']]), command(bare('tenant', 'inspect', name))))));
}

export const tenants = (name) => (name ? tenant(name) : listing('Tenants', { path: 'v1/tenants', list: items('v1/tenants'), line: bare('tenant', 'list'), none: ['No tenants', 'Tenants own machines, images, networks and volumes.'],
  acts: opens('New tenant', 'admin', ['tenant-create'], 'main'), heads: ['Tenant', 'Below', ...QUOTA.map(([, label]) => `#${label}`)],
  row: (t) => [to('tenants', t.name), t.parent, ...QUOTA.map(([key, , , show]) => `${show(t.used?.[key] || 0)}${t.quota[key] == null ? '' : ` of ${show(t.quota[key])}`}`)] }));

export function people() {
  const seesTokens = may('admin') || seesCluster(), tokens = seesTokens && items('v1/api-tokens')?.filter((t) => !t.tenant || t.tenant === S.tenant);
  return listing(`Members of ${S.tenant}`, { path: T('members'), list: items(T('members')), line: cli('member', 'list'), heads: ['Member', 'Role', 'Since', ''],
    acts: [opens('New token', 'admin', ['token-create']), opens('Add a member', 'admin', ['member-add'], 'main')],
    none: ['No members yet', 'A member has a role in the tenant, and gets in with a token.', cli('member', 'add', 'anna', '--role', 'deployer')],
    row: (m) => [m.name, m.role, age(m.created_ms), acts(opens('Token', 'admin', ['token-create', m.name]), opens('Role', 'admin', ['member-add', m.name]), opens('Remove', 'admin', ['member-remove', m.name]))] },
  seesTokens && section('Tokens', null, !tokens ? missing('v1/api-tokens') : !tokens.length ? h('p.soft', 'None.') : table('Tokens', ['Token', 'Of', 'Role', '~Only', 'Made by', 'Ends in', ''], tokens,
    (t) => [t.name || t.id, t.member || t.tenant || 'the cluster', t.role, [...t.services || [], ...t.from || []].join(', '), t.made_by, t.expires_ms > S.now ? age(t.expires_ms) : 'over', acts(opens('Revoke', 'admin', ['token-revoke', t.id]))])));
}

const quotaFields = (had) => QUOTA.map(([id, label, flag, , write, read]) => ({ id, label, flag, read, help: 'Empty for no limit', ...had && { now: had[id] == null ? '' : write(had[id]) } }));
const quotaOf = (fields, v) => Object.fromEntries(fields.map((f) => [f.id, v[f.id] ? f.read(v[f.id]) : null]));
const quotaFlags = (fields, v) => fields.map((f) => [f.flag, v[f.id].replace(' ', '') || 'none']);

export const forms = {
  'tenant-create'() {
    const fields = quotaFields(), given = (v) => fields.filter((f) => v[f.id]);
    return { title: 'New tenant', up: ['tenants'], role: 'admin', button: (v) => `Make ${v.name}`, fields: [{ id: 'name', label: 'Name', needed: true }, { id: 'parent', label: 'Below', start: S.me.tenant }, ...fields],
      request: (v) => ['POST', 'v1/tenants', { name: named(v.name), parent: v.parent || undefined, quota: quotaOf(given(v), v) }],
      line: (v) => bare('tenant', 'create', v.name, !!v.parent && ['--parent', v.parent], quotaFlags(given(v), v)) };
  },
  'tenant-change'(name) {
    const t = get(tenantPath(name), 2e3);
    return t && { title: `Limits of ${name}`, up: ['tenants', name], role: 'admin', revision: t.revision, button: 'Set the limits', fields: quotaFields(t.quota), intro: 'A limit below what it uses stops nothing, and refuses what is new.',
      request: (v, changed) => ['PATCH', tenantPath(name), { quota: quotaOf(changed, v) }], line: (v, changed) => bare('tenant', 'update', name, quotaFlags(changed, v)) };
  },
  /** @param {string} name */
  'tenant-placement'(name) {
    const t = get(tenantPath(name), 2e3);
    return t && { title: `Placement of ${name}`, up: ['tenants', name], role: 'operator', revision: t.revision, button: 'Save',
      fields: [{ id: 'required', label: 'Require dedicated nodes', check: true, start: !!t.walls?.require_dedicated, help: 'Machines stay pending while the tenant has no dedicated node' }],
      request: (v) => ['PATCH', tenantPath(name), { require_dedicated: v.required }], line: (v) => bare('tenant', 'update', name, `--require-dedicated=${v.required}`) };
  },
  'tenant-delete': (name) => simple(`Delete ${name}`, ['tenants'], 'admin', ['DELETE', tenantPath(name)], bare('tenant', 'delete', name), { confirm: name }),
  'member-add': (start) => ({ title: start ? `Role of ${start}` : 'Add a member', up: ['people'], role: 'admin', button: (v) => `Make ${v.name} ${v.role}`,
    fields: [{ id: 'name', label: 'Name', needed: true, start }, { id: 'role', label: 'Role', list: ROLES }],
    request: (v) => ['PUT', one('members', named(v.name)), { role: v.role }], line: (v) => cli('member', 'add', v.name, '--role', v.role) }),
  'member-remove': (name) => simple(`Remove ${name}`, ['people'], 'admin', ['DELETE', one('members', name)], cli('member', 'remove', name), { intro: 'The member\'s tokens end at once.' }),
  'token-revoke': (id) => simple('Revoke the token', ['people'], 'admin', ['DELETE', `v1/api-tokens/${encodeURIComponent(id)}`], bare('token', 'revoke', id), { intro: 'Its sessions, streams and terminals end with it.' }),
  'token-create': (member) => ({ title: member ? `New token of ${member}` : `New token of ${S.tenant}`, up: ['people'], role: 'admin', button: 'Make the token',
    fields: [...member ? [] : [{ id: 'role', label: 'Role', list: ROLES }], { id: 'name', label: 'Name', help: 'What it is for' }, { id: 'ttl', label: 'Valid for', needed: true, start: '90d' },
      { id: 'from', label: 'Only from', help: 'Addresses, such as 203.0.113.0/24' }],
    request: (v) => ['POST', 'v1/api-tokens', { tenant: S.tenant, member, role: v.role, name: v.name ? named(v.name) : undefined, ttl_ms: duration(v.ttl), from: words(v.from) }],
    line: (v) => bare('token', 'create', '--api', '--tenant', S.tenant, member ? ['--member', member] : ['--role', v.role], !!v.name && ['--name', v.name], '--ttl', v.ttl, words(v.from).map((it) => ['--from', it])),
    result: ({ token, login }) => [h('p', 'This is the only time that it is shown.'), h('div.line', h('code.secret', token), copy(token, 'Copy the token')), login && command(login)] }),
};
