// Rotation of the cluster CA, on the nodes page.
import { bare, get } from './state.js';
import { acts, age, facts, opens, section } from './parts.js';
import { simple, warning } from './form.js';

/** @typedef {{ names: string[], message: string, hint: string }} Impact */

const REFRESH_MS = 5e3;
const FINGERPRINT_DIGITS = 16;

/** Renders the CA and the next step of its rotation. */
export function caSection() {
  const ca = get('v1/ca', REFRESH_MS);
  if (!ca) return null;
  const rows = facts([
    ['Fingerprint', `${ca.fingerprint.slice(0, FINGERPRINT_DIGITS)}…`],
    ['Created', age(ca.created_ms, ' ago')],
    ['Old CA', ca.previous && 'still trusted'],
    ['Waiting for', ca.pending_nodes.join(', ')],
  ]);
  const next = ca.previous ? opens('Retire old CA', 'operator', ['ca-retire']) : opens('Rotate CA', 'operator', ['ca-rotate']);
  return section('Certificate authority', null, rows, acts(next));
}

/** @param {{ impact: Impact[] }} preview */
const impactLines = ({ impact }) => impact.map(({ names, message, hint }) => warning(`${message}${names.length ? ': ' : ''}${names.join(', ')} (${hint})`));

export const caForms = {
  'ca-rotate': () => simple('Rotate CA', ['nodes'], 'operator', ['POST', 'v1/ca/rotate'], bare('ca', 'rotate'),
    { intro: 'All nodes install a new CA. The old one stays trusted until you retire it.' }),
  'ca-retire': () => ({
    title: 'Retire old CA', up: ['nodes'], role: 'operator', button: 'Retire old CA', confirm: 'retire', says: impactLines,
    fields: [{ id: 'force', label: 'Disconnect nodes without the new CA', check: true }],
    /** @param {{ force?: boolean }} values */
    request: (values) => ['POST', 'v1/ca/retire', { force: !!values.force }],
    /** @param {{ force?: boolean }} values */
    line: (values) => bare('ca', 'retire', !!values.force && '--force'),
  }),
};
