// Explains why a draining node still has machines.
import { get, items, may } from './state.js';
import { answer } from './parts.js';

/** Starts the phase of a blocked drain. The causes follow, separated by semicolons. */
const WAITING_PHASE = 'waiting: ';
const CAUSES_MAX = 20;

/** @type {(title: string, causes: string[]) => unknown} */
const notice = (title, causes) => causes.length > 0 && answer('warn', [title, ...causes.slice(0, CAUSES_MAX)].join('\n'));

/** @param {{name: string, draining?: boolean, machines: number}} node */
export function drainNotice({ name, draining, machines }) {
  const operations = draining && machines > 0 && items('v1/operations', 2e3);
  if (!operations) return null;
  const drains = operations.filter((it) => it.kind === 'drain' && it.subject === name);
  const [latest] = drains.sort((a, b) => b.created_ms - a.created_ms);
  if (latest?.state === 'running') {
    return latest.phase.startsWith(WAITING_PHASE)
      && notice('The drain is waiting:', latest.phase.slice(WAITING_PHASE.length).split('; '));
  }
  // Only the node that runs a drain lists it, but any voter can plan one.
  const plan = may('operator') ? get(`v1/nodes/${encodeURIComponent(name)}/drain?dry_run=true`, 10e3) : undefined;
  const blocked = (plan?.moves ?? []).filter((it) => it.reason);
  return notice('These machines block a drain with default options:',
    blocked.map((it) => `${it.tenant}/${it.machine}: ${it.reason}`));
}
