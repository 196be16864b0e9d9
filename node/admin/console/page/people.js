// Tenants with their limits, their members, and tokens.
import { S, T, bare, cli, get, href, items, may, one, seesCluster } from './state.js';
import { h, acts, age, command, copy, facts, listing, meter, missing, opens, page, section, table, to } from './parts.js';
import { deleteTenantForm } from './tenant-delete.js';
import { removeMemberForm } from './member-removal.js';
import { simple } from './form.js';
import { bytes, cores, duration, exact, millis, named, number, size, whole, words } from './words.js';
import { ACCESS_FIELDS, accessBody, accessFlags, limitLabel } from './tenant-policy.js';

const ROLES = [['viewer', 'viewer: read-only, including variables and logs'], ['deployer', 'deployer: update, restart and scale'], ['member', 'member: manage all resources'], ['admin', 'admin: also manage members, tokens and subtenants']];
// Field of a quota, its label and flag, and how it is shown, written and read.
const QUOTA = [['machines', 'Machines', '--machines', number, String, whole], ['cpu_millis', 'CPU', '--cpu', cores, (n) => String(n / 1000), millis],
  ['memory_bytes', 'Memory', '--memory', bytes, exact, size], ['volume_bytes', 'Volumes', '--volumes', bytes, exact, size]];
const tenantPath = (name) => `v1/tenants/${encodeURIComponent(name)}`;

function limits(rows) {
  return table('Limits', ['Resource', '#Used', '#Limit', 'Utilization'], rows, ([label, used, most, show]) => [label, used == null ? '' : show(used), most == null ? 'no limit' : show(most), most > 0 && used != null && meter('', used, most)]);
}
export const quota = (t) => limits(QUOTA.map(([key, label, , show]) => [label, t.used?.[key], t.quota[key], show]));

function tenant(name) {
  const t = get(tenantPath(name)), walls = t?.walls || {};
  if (!t) return page(name, { up: ['tenants'] }, missing(tenantPath(name)));
  return page(name, { up: ['tenants'], sub: t.parent && `Subtenant of ${t.parent}`,
    acts: [opens('Delete', 'admin', ['tenant-delete', name]), seesCluster() && opens('Placement', 'operator', ['tenant-placement', name]),
      opens('Builds', 'operator', ['tenant-builds', name]), opens('Ports', 'operator', ['tenant-access', name]), opens('Edit quota', 'admin', ['tenant-change', name]), h('a.button.main', { href: href(['machines'], name) }, 'View machines')] },
  h('div.split', { key: 'split' }, h('div', section('Quota', 'including subtenants', quota(t)),
    walls.limits && section('Other limits', null, limits(Object.entries(walls.limits).map(([key, { used, most }]) => [limitLabel(key), used, most, key.includes('bytes') ? bytes : number])))),
  h('div', section('Details', null, facts([['Created', age(t.created_ms, ' ago')], ['Ports', walls.ports?.join(', ') || 'none'], ['Allowed egress', walls.reach?.join(', ')], ['Builds', walls.allow_builds ? 'allowed' : 'not allowed'], ['Dedicated nodes', walls.nodes?.join(', ')],
    walls.require_dedicated && ['Placement', 'Dedicated nodes only']]), command(bare('tenant', 'inspect', name))))));
}

export const tenants = (name) => (name ? tenant(name) : listing('Tenants', { path: 'v1/tenants', list: items('v1/tenants'), line: bare('tenant', 'list'), none: ['No tenants', 'Tenants own machines, images, networks and volumes.'],
  acts: opens('New tenant', 'admin', ['tenant-create'], 'main'), heads: ['Tenant', 'Parent', ...QUOTA.map(([, label]) => `#${label}`)],
  row: (t) => [to('tenants', t.name), t.parent, ...QUOTA.map(([key, , , show]) => `${show(t.used?.[key] || 0)}${t.quota[key] == null ? '' : ` of ${show(t.quota[key])}`}`)] }));

export function people() {
  const seesTokens = may('admin') || seesCluster(), tokens = seesTokens && items('v1/api-tokens')?.filter((t) => !t.tenant || t.tenant === S.tenant);
  return listing(`Members of ${S.tenant}`, { path: T('members'), list: items(T('members')), line: cli('member', 'list'), heads: ['Member', 'Role', 'Age', ''],
    acts: [opens('New token', 'admin', ['token-create']), opens('Add member', 'admin', ['member-add'], 'main')],
    none: ['No members yet', 'A member has a role in the tenant and logs in with a token.', cli('member', 'add', 'anna', '--role', 'deployer')],
    row: (m) => [m.name, m.role, age(m.created_ms), acts(opens('New token', 'admin', ['token-create', m.name]), opens('Change role', 'admin', ['member-add', m.name]), opens('Remove', 'admin', ['member-remove', m.name]))] },
  seesTokens && section('Tokens', null, !tokens ? missing('v1/api-tokens') : !tokens.length ? h('p.soft', 'None.') : table('Tokens', ['Token', 'Owner', 'Role', '~Restricted to', 'Created by', 'Expires in', ''], tokens,
    (t) => [t.name || t.id, t.member || t.tenant || 'cluster', t.role, [...t.services || [], ...t.from || []].join(', '), t.made_by, t.expires_ms > S.now ? age(t.expires_ms) : 'expired', acts(opens('Revoke', 'admin', ['token-revoke', t.id]))])));
}

const quotaFields = (had) => QUOTA.map(([id, label, flag, , write, read]) => ({ id, label, flag, read, help: 'Leave empty for no limit', ...had && { now: had[id] == null ? '' : write(had[id]) } }));
const quotaOf = (fields, v) => Object.fromEntries(fields.map((f) => [f.id, v[f.id] ? f.read(v[f.id]) : null]));
const quotaFlags = (fields, v) => fields.map((f) => [f.flag, v[f.id].replace(' ', '') || 'none']);

export const forms = {
  'tenant-create'() {
    const fields = quotaFields(), given = (v) => fields.filter((f) => v[f.id]);
    const access = may('operator') ? ACCESS_FIELDS : [], granted = (v) => access.filter((f) => v[f.id]);
    return { title: 'New tenant', up: ['tenants'], role: 'admin', button: (v) => `Create ${v.name}`, fields: [{ id: 'name', label: 'Name', needed: true }, { id: 'parent', label: 'Parent', start: S.me.tenant }, ...fields, ...access],
      request: (v) => ['POST', 'v1/tenants', { name: named(v.name), parent: v.parent || undefined, quota: quotaOf(given(v), v), ...accessBody(granted(v), v) }],
      line: (v) => bare('tenant', 'create', v.name, !!v.parent && ['--parent', v.parent], quotaFlags(given(v), v), accessFlags(granted(v), v)) };
  },
  'tenant-change'(name) {
    const t = get(tenantPath(name), 2e3);
    return t && { title: `Quota for ${name}`, up: ['tenants', name], role: 'admin', revision: t.revision, button: 'Save', fields: quotaFields(t.quota), intro: 'A quota below current usage blocks new resources. Existing machines keep running.',
      request: (v, changed) => ['PATCH', tenantPath(name), { quota: quotaOf(changed, v) }], line: (v, changed) => bare('tenant', 'update', name, quotaFlags(changed, v)) };
  },
  /** @param {string} name */
  'tenant-placement'(name) {
    const t = get(tenantPath(name), 2e3);
    return t && { title: `Placement of ${name}`, up: ['tenants', name], role: 'operator', revision: t.revision, button: 'Save',
      fields: [{ id: 'required', label: 'Require dedicated nodes', check: true, start: !!t.walls?.require_dedicated, help: 'Machines stay pending while the tenant has no dedicated node' }],
      request: (v) => ['PATCH', tenantPath(name), { require_dedicated: v.required }], line: (v) => bare('tenant', 'update', name, `--require-dedicated=${v.required}`) };
  },
  'tenant-delete': deleteTenantForm,
  'member-add': (start) => ({ title: start ? `Change role of ${start}` : 'Add member', up: ['people'], role: 'admin', button: start ? 'Save' : 'Add member',
    fields: [{ id: 'name', label: 'Name', needed: true, start }, { id: 'role', label: 'Role', list: ROLES }],
    request: (v) => ['PUT', one('members', named(v.name)), { role: v.role }], line: (v) => cli('member', 'add', v.name, '--role', v.role) }),
  'member-remove': removeMemberForm,
  'token-revoke': (id) => simple('Revoke token', ['people'], 'admin', ['DELETE', `v1/api-tokens/${encodeURIComponent(id)}`], bare('token', 'revoke', id), { intro: 'All sessions, streams and terminals that use this token will be closed.' }),
  'token-create': (member) => ({ title: member ? `New token for ${member}` : `New token for ${S.tenant}`, up: ['people'], role: 'admin', button: 'Create token',
    fields: [...member ? [] : [{ id: 'role', label: 'Role', list: ROLES }], { id: 'name', label: 'Name', help: 'Optional. Example: ci-deploy' }, { id: 'ttl', label: 'Valid for', needed: true, start: '90d' },
      { id: 'from', label: 'Allowed addresses', help: 'Leave empty to allow any address. Example: 203.0.113.0/24' }],
    request: (v) => ['POST', 'v1/api-tokens', { tenant: S.tenant, member, role: v.role, name: v.name ? named(v.name) : undefined, ttl_ms: duration(v.ttl), from: words(v.from) }],
    line: (v) => bare('token', 'create', '--api', '--tenant', S.tenant, member ? ['--member', member] : ['--role', v.role], !!v.name && ['--name', v.name], '--ttl', v.ttl, words(v.from).map((it) => ['--from', it])),
    result: ({ token, login }) => [h('p', 'Copy this token now: it is shown only once.'), h('div.line', h('code.secret', token), copy(token, 'Copy token')), login && command(login)] }),
};
