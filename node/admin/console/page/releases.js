// The results of a project's versions, and the forms that cancel a deployment or lock a project.
import { cli, get, may, one } from './state.js';
import { h, acts, age, answer, command, link, missing, note, opens, section, state, table, told } from './parts.js';
import { operation, simple } from './form.js';
import { commitLabel } from './sources.js';
import { lastGoodNumber, versionPath } from './versions.js';
import { Mistake, capital, date, familiar, withoutColours } from './words.js';

/**
 * @typedef {{number: number, made_by: string, created_ms: number, worked: boolean, state: string,
 *   restores?: number, changes?: string[], commit?: import('./sources.js').Commit}} Version
 * @typedef {{id: string, kind: string, state: string, phase: string, created_ms: number, notes?: string[],
 *   error?: {detail: string, hint?: string}}} Operation
 * @typedef {{name: string, services: object[], versions: Version[], operation?: Operation, monitor?: string}} Project
 */

const NAMED_CHANGES_MAX = 4;
const TONES = new Map(Object.entries({
  deploying: 'busy', pending: 'busy', succeeded: 'ok', failed: 'bad', unverified: 'warn',
}));

/** @type {(version: Version) => [tone: string, word: string]} */
const versionState = (version) => [TONES.get(version.state) ?? 'off', version.state];

/** @type {(project: Project) => string | undefined} */
const runningOperationId = (project) => (project.operation?.state === 'running' ? project.operation.id : project.monitor);

/** @type {(version: Version) => string} */
function changeSummary({ restores, changes = [] }) {
  const all = restores ? [`rollback to version ${restores}`, ...changes] : changes;
  return all.slice(0, NAMED_CHANGES_MAX).join('; ') + (all.length > NAMED_CHANGES_MAX ? '; …' : '');
}

/** @param {Project} project */
export function versionTable({ name, services, versions }) {
  const isDown = services.length === 0;
  /** @param {Version} version */
  const row = (version) => [
    version.number,
    [state(...versionState(version)), version.number === lastGoodNumber(versions) && note(' last good')],
    commitLabel(version.commit),
    may('viewer') ? link(['projects', name, 'version', version.number], changeSummary(version) || 'View') : '',
    age(version.created_ms, ' ago'),
    version.made_by,
    (isDown || version !== versions.at(-1))
      && acts(opens(isDown ? 'Restore' : 'Roll back', 'deployer', ['project-rollback', name, version.number])),
  ];
  const heads = ['Version', 'State', versions.some((it) => it.commit) && '~Commit', '~Changes', 'Created', 'By', ''];
  return section('Versions', null,
    table('Versions', heads, [...versions].reverse(), row),
    command(cli('projects', name)));
}

/** @param {Project} project */
export function releaseNotices(project) {
  const latest = project.operation;
  const version = project.versions.at(-1);
  const cancel = runningOperationId(project) && opens('Cancel', 'deployer', ['project-cancel', project.name]);
  if (latest?.state === 'running') return section('In progress', cancel, operation(latest));
  if (version?.state === 'pending') {
    return section(`Version ${version.number} is pending`, cancel,
      answer('busy', 'The services have started. The version succeeds once they have stayed healthy.'));
  }
  if (version?.state === 'cancelled' && project.monitor) return answer('busy', 'Rolling back the cancelled deployment.');
  if (latest?.state === 'failed') return latest.error && answer('bad', told(latest.error));
  return version && !project.services.length && answer('off', 'This project is down. Restore a version to start it again.');
}

/**
 * Shows no success mark, since a deployment can complete while its version is pending.
 * @param {Operation} it
 */
const logEntry = (it) => [
  h('h3', it.kind === 'monitor' ? 'Health monitoring' : 'Deployment', ' ', note(date(it.created_ms))),
  h('div.listing', { tabindex: 0 },
    it.notes?.map((text) => h('span', withoutColours(text))),
    h('span.soft', it.state === 'running' ? it.phase : it.state === 'done' ? 'completed' : it.state)),
  it.error && answer('bad', told(it.error)),
];

/** @type {(diff: {path: string[], before?: string, after?: string}[]) => unknown} */
const diffListing = (diff) => h('div.listing', { tabindex: 0 }, diff.map(({ path, before, after }) => [
  before != null && h('del', `- ${path.join('.')}: ${before}`),
  after != null && h('ins', `+ ${path.join('.')}: ${after}`),
]));

/** @type {(entry: [service: string, image: string]) => unknown[]} */
function imageRow([service, image]) {
  const at = image.lastIndexOf('@');
  return at < 0 ? [service, familiar(image)] : [service, familiar(image.slice(0, at)), h('code', image.slice(at + 1))];
}

/** @type {(project: Project, chosen?: string) => unknown} */
export function versionTab({ name, versions }, chosen) {
  const version = chosen ? versions.find((it) => it.number === Number(chosen)) : versions.at(-1);
  if (!version) return answer('off', 'Version not found. The Overview tab lists the stored versions.');
  const path = versionPath(name, version.number);
  const isRunning = versionState(version)[0] === 'busy' || get(path)?.operations?.some((it) => it.state === 'running');
  const details = get(path, isRunning ? 2e3 : Infinity);
  if (!details) return missing(path);
  const { base, diff = [], images = {}, operations = [] } = details;
  const none = h('p.soft', 'None recorded.');
  return [
    section(`Version ${version.number}`, link(['projects', name, 'file', version.number], 'View file'),
      h('p', state(...versionState(version))),
      version.commit && h('p', commitLabel(version.commit), version.commit.branch && [' on ', h('bdi', version.commit.branch)]),
      h('p.soft', `Created ${date(version.created_ms)} by ${version.made_by}`,
        version.restores && `, as a rollback to version ${version.restores}`)),
    section(base ? `Changes since version ${base}` : 'Changes', null, diff.length ? diffListing(diff) : none),
    section('Images', null, Object.keys(images).length
      ? table('Images', ['Service', 'Image', '~Digest'], Object.entries(images), imageRow) : none),
    section('Deployment log', null, operations.length ? operations.map(logEntry) : none),
  ];
}

/** @param {string} name */
function cancelForm(name) {
  const project = get(one('projects', name), 2e3);
  return project && {
    title: `Cancel the operation on ${name}`,
    up: ['projects', name],
    role: 'deployer',
    button: 'Cancel operation',
    intro: project.operation?.state === 'running' && project.operation.kind === 'up'
      ? 'Stops the deployment and rolls back the services that it changed. A running migration continues.'
      : 'Stops the operation. Services that have already changed are not rolled back.',
    request() {
      const id = runningOperationId(project);
      if (!id) throw new Mistake(`Project ${name} has no running operation`);
      return ['DELETE', `v1/operations/${encodeURIComponent(id)}`];
    },
    line: () => cli('projects', 'cancel', name),
  };
}

/** @type {(verb: 'lock' | 'unlock', intro: string) => (name: string) => object} */
const lockForm = (verb, intro) => (name) => simple(`${capital(verb)} ${name}`, ['projects', name], 'member',
  ['PUT', one('projects', name, '/lock'), { locked: verb === 'lock' }], cli('projects', verb, name), { intro });

export const forms = {
  'project-cancel': cancelForm,
  'project-lock': lockForm('lock', 'A locked project cannot be taken down. Deployments and rollbacks still work.'),
  'project-unlock': lockForm('unlock', 'Allows the project to be taken down.'),
};
