// Placement constraints of machines, services and volumes.
import { lines } from './words.js';

/** @typedef {{constraints?: string[], preferences?: string[]}} Placed */

const KINDS = [
  { id: 'constraints', label: 'Constraints', option: '--constraint', help: 'One per line. Example: zone==home' },
  { id: 'preferences', label: 'Preferences', option: '--prefer', help: 'Met if possible. Example: labels.disk==ssd' },
];

/** @type {(text: string) => string[]} */
const rules = (text) => lines(text).map((line) => line.trim());

/** @param {Placed} [current] Absent for a new resource. */
export const placementFields = (current) => KINDS.map(({ id, label, option, help }) => ({
  id,
  label,
  help,
  area: 2,
  ...current && { now: (current[id] ?? []).join('\n') },
  flag: (text) => rules(text.trim() || 'none').map((rule) => [option, rule]),
  put: (text) => ({ [id]: rules(text) }),
}));

/** @param {Placed} placed */
export const placementFacts = (placed) => KINDS.map(({ id, label }) => [label, placed[id]?.join(', ')]);
