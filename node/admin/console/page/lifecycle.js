// Restarting, stopping and starting projects, services and machines.
import { cli, one } from './state.js';
import { opens } from './parts.js';
import { simple } from './form.js';
import { capital } from './words.js';

/** @typedef {'project' | 'service' | 'machine'} Kind */

const INTROS = {
  restart: 'Restarts the machines in turn, with the current value of each secret. Disks and volumes are preserved.',
  stop: 'Disks and volumes are preserved.',
  start: 'Starts the stopped machines.',
};

/** @type {(kind: Kind, name: string, services: {stopped?: boolean}[]) => unknown} */
export function lifecycleButtons(kind, name, services) {
  const button = (verb) => opens(capital(verb), 'deployer', [`${kind}-${verb}`, name]);
  return [
    services.some((it) => !it.stopped) && [button('restart'), button('stop')],
    services.some((it) => it.stopped) && button('start'),
  ];
}

/** @type {(kind: Kind, verb: keyof INTROS) => (name: string) => object} */
const verbForm = (kind, verb) => (name) => simple(`${capital(verb)} ${name}`, [`${kind}s`, name], 'deployer',
  ['POST', one(`${kind}s`, name, `/${verb}`)],
  cli(kind === 'project' ? 'projects' : kind, verb, name),
  { intro: INTROS[verb] });

/** @type {(kind: Kind) => (name: string) => object} */
const stopForm = (kind) => (name) => ({
  ...verbForm(kind, 'stop')(name),
  fields: [{ id: 'force', label: 'Hard stop', check: true, help: 'Like a power cut: unsaved data is lost' }],
  request: ({ force }) => ['POST', one(`${kind}s`, name, force ? '/stop?force=true' : '/stop')],
  line: ({ force }) => cli(kind, 'stop', name, !!force && '--force'),
});

export const forms = {
  'project-restart': verbForm('project', 'restart'),
  'project-stop': verbForm('project', 'stop'),
  'project-start': verbForm('project', 'start'),
  'service-restart': verbForm('service', 'restart'),
  'service-stop': stopForm('service'),
  'service-start': verbForm('service', 'start'),
  'machine-stop': stopForm('machine'),
};
