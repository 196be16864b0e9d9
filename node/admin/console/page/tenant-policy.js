// A tenant's ports, egress, builds and limits.
import { bare, get } from './state.js';
import { capital, words } from './words.js';

/** @typedef {{id: string, label: string, flag: string, help: string}} Field */

const LIMIT_LABELS = new Map([
  ['addresses', 'Network addresses'],
  ['connections', 'Connections per node'],
  ['image_bytes', 'Image storage'],
  ['ledger_bytes', 'Configuration size'],
  ['machine_disk_bytes', 'Disk per machine'],
  ['node_disk_bytes', 'Disk per node'],
  ['requests', 'API requests per second'],
  ['tenants', 'Subtenants'],
  ['traffic_bytes', 'Traffic per second'],
  ['volume_count', 'Volumes and snapshots'],
]);

/** @param {string} key */
export const limitLabel = (key) => LIMIT_LABELS.get(key) ?? capital(key.replaceAll('_', ' '));

/** @type {Field[]} */
export const ACCESS_FIELDS = [
  { id: 'ports', label: 'Ports', flag: '--ports', help: 'Ports that the tenant may publish. Example: 8000-8099' },
  { id: 'reach', label: 'Allowed egress', flag: '--allow-egress', help: 'Private subnets. Example: 10.1.0.0/24' },
];

/** @type {(fields: Field[], values: Record<string, string>) => object} */
export const accessBody = (fields, values) => Object.fromEntries(fields.map(({ id }) => [id, words(values[id])]));
/** @type {(fields: Field[], values: Record<string, string>) => string[][]} */
export const accessFlags = (fields, values) => fields.map(({ id, flag }) => [flag, words(values[id]).join() || 'none']);

/** @param {string} name */
function accessForm(name) {
  const path = `v1/tenants/${encodeURIComponent(name)}`;
  const tenant = get(path, 2e3);
  const parent = tenant?.parent && get(`v1/tenants/${encodeURIComponent(tenant.parent)}`);
  if (!tenant || (tenant.parent && !parent)) return undefined;
  // Saving an inherited entry would keep it after the parent loses it.
  const own = (id) => (tenant.walls?.[id] ?? []).filter((entry) => !parent?.walls?.[id]?.includes(entry));
  return {
    title: `Ports and egress of ${name}`,
    up: ['tenants', name],
    role: 'operator',
    revision: tenant.revision,
    button: 'Save',
    intro: parent && `Entries inherited from ${parent.name} are not listed.`,
    fields: ACCESS_FIELDS.map((field) => ({ ...field, now: own(field.id).join(' ') })),
    request: (values, changed) => ['PATCH', path, accessBody(changed, values)],
    line: (values, changed) => bare('tenant', 'update', name, accessFlags(changed, values)),
  };
}

export const BUILD_RISK = 'Builders may mount file systems, so allow builds only for tenants that you trust.';

/** @param {string} name */
function buildsForm(name) {
  const path = `v1/tenants/${encodeURIComponent(name)}`;
  const tenant = get(path, 2e3);
  return tenant && {
    title: `Builds of ${name}`,
    up: ['tenants', name],
    role: 'operator',
    button: 'Save',
    intro: BUILD_RISK,
    fields: [{ id: 'allowed', label: 'Allow builds', check: true, start: !!tenant.walls?.allow_builds, help: 'Subtenants inherit the grant' }],
    request: (values) => ['PATCH', path, { allow_builds: values.allowed }],
    line: (values) => bare('tenant', 'update', name, `--allow-builds=${values.allowed}`),
  };
}

export const forms = { 'tenant-access': accessForm, 'tenant-builds': buildsForm };
