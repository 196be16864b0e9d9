// The form that deletes a tenant with all its resources.
import { bare } from './state.js';
import { simple, warning } from './form.js';

/** @param {string} name */
export function deleteTenantForm(name) {
  const request = ['POST', `v1/tenants/${encodeURIComponent(name)}/purge`];
  return simple(`Delete ${name}`, ['tenants'], 'admin', request, bare('tenant', 'delete', name, '--cascade'), {
    confirm: name,
    intro: 'The tenant and all its resources will be deleted. If the deletion is interrupted, repeat it to resume.',
    says: ({ notes = [] }) => notes.map((text) => warning(`Delete ${text}`)),
  });
}
