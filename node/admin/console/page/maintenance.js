// Draining nodes, approving their labels and changing their roles.
import { bare, get } from './state.js';
import { h, command } from './parts.js';
import { sentences, simple, warning } from './form.js';
import { duration, envText, whole } from './words.js';

const ROTATE_ADVICE = 'This node has held the CA key. Rotate the CA once the demotion is complete';

/** @type {(name: string, action: string) => string} */
const nodePath = (name, action) => `v1/nodes/${encodeURIComponent(name)}/${action}`;

/** @type {(name: string, describeMoves: (operation: object) => unknown) => object} */
export const drainForm = (name, describeMoves) => ({
  title: `Drain ${name}`,
  up: ['nodes', name],
  role: 'operator',
  button: `Drain ${name}`,
  intro: 'Cordons this node and moves its machines to other nodes.',
  fields: [
    { id: 'budget', label: 'Unavailable replicas per service', help: 'Default: the setting of each service' },
    { id: 'timeout', label: 'Time for jobs to finish', help: 'Default: 1h' },
    { id: 'pinned', label: 'Leave pinned machines on the node', check: true },
    { id: 'cold', label: 'Reboot virtual machines instead of migrating them live', check: true },
    { id: 'force', label: 'Accept downtime for services that cannot move without it', check: true },
  ],
  request: ({ budget, timeout, pinned, cold, force }) => ['POST', nodePath(name, 'drain'), {
    max_unavailable: budget ? whole(budget) : undefined,
    job_timeout_ms: timeout ? duration(timeout) : undefined,
    keep_pinned: !!pinned,
    cold: cold ? true : undefined,
    force: !!force,
  }],
  line: ({ budget, timeout, pinned, cold, force }) => bare('node', 'drain', name,
    !!budget && ['--max-unavailable', budget],
    !!timeout && ['--job-timeout', timeout],
    !!pinned && '--keep-pinned',
    !!cold && '--cold',
    !!force && '--force'),
  says: (operation) => [describeMoves(operation), operation.notes?.map(warning)],
});

/** @param {string} name */
function approveForm(name) {
  const path = `v1/nodes/${encodeURIComponent(name)}`;
  const node = get(path, 2e3);
  return node && simple(`Approve labels of ${name}`, ['nodes', name], 'operator',
    ['PATCH', path, { approve: true }], bare('node', 'update', name, '--approve'), {
      revision: node.revision,
      intro: 'Constraints will match these values, which the node reported itself.',
      says: () => sentences(node.zone && `Zone: ${node.zone}`, envText(node.labels)),
    });
}

/** @type {Record<string, (name: string) => object | undefined>} */
export const forms = {
  'node-approve': approveForm,
  'node-promote': (name) => simple(`Promote ${name} to voter`, ['nodes', name], 'operator',
    ['PUT', nodePath(name, 'role'), { role: 'voter' }], bare('node', 'promote', name), {
      intro: 'The daemon restarts, and its machines keep running.',
      says: () => warning('Root on a voter can read the CA key and all secrets'),
    }),
  'node-demote': (name) => simple(`Demote ${name} to worker`, ['nodes', name], 'operator',
    ['PUT', nodePath(name, 'role'), { role: 'worker' }], bare('node', 'demote', name), {
      intro: 'The daemon erases the CA key and restarts, and its machines keep running. Workers serve no console.',
      result: () => [
        h('ul.checks', sentences('Demotion started.'), warning(ROTATE_ADVICE)),
        command(bare('ca', 'rotate')),
      ],
    }),
};
