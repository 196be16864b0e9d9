// The alerts of a service, and the health of its machines.
import { S, activeAlerts, seesCluster } from './state.js';
import { h, age, alertTone, answer, note, onNode, section, state, stateOfStatus, table, to, worstFirst } from './parts.js';
import { bytes, capital } from './words.js';

/**
 * @typedef {{name: string, state: string, template: number, node?: string, health?: string, reason?: string,
 *   restarts?: number, last_exit?: string, started_ms?: number, memory_bytes?: number,
 *   memory_limit_bytes?: number, leaving?: boolean}} Replica
 * @typedef {{name: string, machines: Replica[]}} Service
 * @typedef {import('./state.js').Alert} Alert
 */

const MEMORY_WARNING_RATIO = 0.9;

/** @type {(service: Service) => Alert[]} */
export function serviceAlerts({ name, machines }) {
  const subjects = new Set([`service ${S.tenant}/${name}`, ...machines.map((it) => `machine ${S.tenant}/${it.name}`)]);
  return (activeAlerts()?.items ?? []).filter((alert) => subjects.has(`${alert.kind} ${alert.name}`));
}

/**
 * A crash loop looks ready between crashes, so an alert overrides a healthy state.
 * @type {(current: [tone: string, word: string], alerts: Alert[]) => [tone: string, word: string]}
 */
export const withAlerts = ([tone, word], [worst]) => (
  tone === 'ok' && worst ? [alertTone(worst), `${word}, has alerts`] : [tone, word]);

/** @param {Alert & {next?: string}} alert */
export const alertNotice = (alert) => answer(alertTone(alert), alert.severity && `${capital(alert.severity)}: `,
  alert.kind === 'machine' && `${alert.name}: `, alert.reason, alert.next && `\nhint: ${alert.next}`);

/** @param {Replica} replica */
function memory({ memory_bytes: used, memory_limit_bytes: limit }) {
  const text = `${used == null ? '–' : bytes(used)}${limit ? ` / ${bytes(limit)}` : ''}`;
  return limit && used >= limit * MEMORY_WARNING_RATIO ? state('warn', text) : text;
}

/** @param {Replica} it */
const row = (it) => [
  to('machines', it.name),
  it.leaving && it.state === 'running' ? state('busy', 'stopping') : state(...stateOfStatus(it)),
  it.health ?? '–',
  onNode(it.node),
  it.template,
  [it.restarts ?? 0, it.restarts > 0 && it.started_ms > 0 && note(', last ', age(it.started_ms, ' ago'))],
  memory(it),
  [it.reason, it.last_exit && !it.reason?.includes(it.last_exit) && h('p', `Last exit: ${it.last_exit}`)],
];

/** @param {Service} service */
export function replicaTable({ machines }) {
  const heads = ['Machine', 'State', 'Health', seesCluster() && 'Node', '#Version', '#Restarts', '#Memory / limit', '~Reason'];
  return machines.length > 0 && section('Machines', null, table('Machines', heads, worstFirst(machines, stateOfStatus), row));
}
