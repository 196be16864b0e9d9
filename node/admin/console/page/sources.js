// The git source of a project or an app: its state, previews and log.
import { S, T, change, cli, get, io, items, may, one, refusal } from './state.js';
import { h, action, acts, age, answer, button, command, facts, link, missing, note, opens, page } from './parts.js';
import { section, state, stateOfStatus, table, to, told } from './parts.js';
import { siteLink } from './links.js';
import { log, runsOf } from './log.js';
import { span, withoutColours } from './words.js';

/**
 * @typedef {{id: string, branch?: string, subject?: string}} Commit
 * @typedef {{branch: string, commit: string, subject: string, state: string, message?: string, name: string,
 *   kind: string, url?: string, generation: number, retry_ms?: number, updated_ms: number}} Branch
 * @typedef {{name: string, settings: object, status: {polls: number, error?: string, host_key?: string,
 *   branches: Branch[]}, generation: number, polls: number, service: string, problem?: string}} Source
 */

const STEPS = [['fetching', 'Fetch'], ['building', 'Build'], ['releasing', 'Release']];
const TONES = new Map([['released', 'ok'], ['failed', 'bad'], ['expired', 'off']]);

/** @type {(source: Source) => Branch | undefined} */
const followed = ({ settings, status }) => status.branches?.find((it) => it.branch === settings.branch);
/** @type {(source: Source) => Branch[]} */
const previewsOf = (source) => (source.status.branches ?? []).filter((it) => it !== followed(source));
/** @type {(branch: Branch) => [tone: string, word: string]} */
const branchState = (branch) => (branch.state === 'failed' && !branch.name ? ['off', 'waiting'] : [TONES.get(branch.state) ?? 'busy', branch.state]);
/** @type {(branch?: Branch) => string} */
const pageOf = (branch) => (branch?.kind === 'app' ? 'apps' : 'projects');

/**
 * The followed branch, unless its result is from before the last change of settings or retry.
 * @type {(source: Source) => Branch | undefined}
 */
const currentAttempt = (source) => [followed(source)].find((it) => it?.generation >= source.generation);

/**
 * The error of the last poll, unless a newer one was requested.
 * @type {(source: Source) => string | undefined}
 */
const pollError = ({ status, polls }) => (status.polls < polls ? undefined : status.error);

/** @type {(source: Source) => [tone: string, word: string]} */
export function sourceState(source) {
  const attempt = currentAttempt(source);
  if (source.problem) return ['bad', 'not following'];
  if (pollError(source)) return ['bad', 'poll failed'];
  return attempt ? branchState(attempt) : ['busy', 'waiting'];
}

/** @type {(name: string) => Source | undefined} */
export function findSource(name) {
  const path = one('git-sources', name);
  const source = get(path);
  if (!source) return undefined;
  const isBusy = sourceState(source)[0] === 'busy' || source.status.polls < source.polls
    || previewsOf(source).some((it) => branchState(it)[0] === 'busy');
  // A page with a log receives no events.
  get(path, isBusy ? 1e3 : 3e3);
  return source;
}

/** @type {(commit?: Commit) => unknown} */
export const commitLabel = (commit) => commit?.id && h('span', { title: commit.id },
  h('code', commit.id.slice(0, 7)), ' ', h('bdi', commit.subject));
/** @type {(branch: Branch) => unknown} */
const branchCommit = (branch) => commitLabel({ id: branch.commit, subject: branch.subject });

/**
 * One line for the overview of a project or an app, which either has a source or is a preview.
 * @type {(kind: string, name: string, source?: Source) => unknown}
 */
export function sourceSummary(kind, name, source) {
  if (source) {
    const [tone, word] = sourceState(source);
    return answer(tone, 'Follows ', h('bdi', source.settings.branch), ' of ', source.settings.url, `: ${word}. `,
      link([kind, name, 'source'], 'View source'));
  }
  const isThis = (branch) => branch.name === name && pageOf(branch) === kind;
  const owner = items(T('git-sources'))?.find((it) => previewsOf(it).some(isThis));
  return owner && answer('off', 'Preview of the branch ', h('bdi', previewsOf(owner).find(isThis).branch), ' of ',
    link([pageOf(followed(owner)), owner.name, 'source'], owner.name), '. It ends with the branch.');
}

/** @param {Source} source */
export function previewTable(source) {
  const row = (it) => [
    it.name && it.state !== 'expired' ? link([pageOf(it), it.name], h('bdi', it.branch)) : h('bdi', it.branch),
    state(...branchState(it)),
    it.state !== 'expired' && siteLink(it.url),
    [branchCommit(it), it.message && h('p.note.lines', withoutColours(it.message))],
    age(it.updated_ms, ' ago'),
  ];
  const previews = previewsOf(source);
  return previews.length > 0
    && section('Previews', null, table('Previews', ['~Branch', 'State', 'URL', '~Commit', 'Updated'], previews, row));
}

/** @param {Source} source */
function failureNotice(source) {
  const { message = 'The commit was not released.', retry_ms: retryAt } = currentAttempt(source);
  const needsGrant = message.includes('--allow-builds');
  const next = needsGrant ? 'Once an operator has allowed builds, select Retry.' : 'Push a fix, edit the source, or select Retry.';
  return answer('bad', withoutColours(message), '\n', retryAt > S.now ? ['Next attempt in ', age(retryAt), '.'] : next,
    needsGrant && may('operator') && !S.site && [' ', link(['do', 'tenant-builds', S.tenant], 'Allow builds')]);
}

/** @type {(source: Source, follower?: {machines: object[]}) => unknown} */
function progress(source, follower) {
  const attempt = currentAttempt(source);
  const machines = follower?.machines ?? [];
  const stuck = !machines.some((it) => it.ready) && machines.find((it) => it.reason);
  if (source.problem) return answer('bad', source.problem, '\nTo set the source again, select Edit source and save.');
  if (stuck) {
    return answer(stateOfStatus(stuck)[0], 'The service ', to('services', source.service),
      ` polls the repository, and is not ready: ${stuck.reason}`);
  }
  if (pollError(source)) {
    return answer('bad', withoutColours(source.status.error), '\nCheck the URL, branch and access with Edit source.');
  }
  if (!attempt) return answer('busy', 'Waiting for the next poll.');
  if (attempt.state === 'failed') return failureNotice(source);
  const at = STEPS.findIndex(([word]) => word === attempt.state);
  if (at < 0) return answer(branchState(attempt)[0], `The commit is ${attempt.state}. `, siteLink(attempt.url), attempt.message && `\n${attempt.message}`);
  const step = ([, label], i) => h('li', { class: i < at ? 'done' : i === at ? 'now' : '', 'aria-current': i === at && 'step' }, label);
  return h('ol.steps', { 'aria-label': 'Progress' }, STEPS.map(step));
}

/** @param {Source} source */
function sourceActions(source) {
  const { name, status, polls } = source;
  const poll = async () => {
    const problem = await io.act(['POST', one('git-sources', name, '/poll'), {}]);
    change({ said: problem ? told(problem).filter(Boolean).join('') : 'Poll requested' });
  };
  return acts(
    action(status.polls < polls ? 'Polling…' : 'Poll now', '', poll, refusal('deployer')),
    opens('Retry', 'deployer', ['source-retry', name]),
    opens('Edit source', 'member', ['source-edit', name]),
    opens('Stop following', 'member', ['source-delete', name]));
}

/** @type {(source: Source, running?: Commit) => unknown} */
function sourceFacts(source, running) {
  const { url, branch, path, credential, hook, previews, interval_ms: intervalMs } = source.settings;
  const last = followed(source);
  return facts([
    ['Repository', url],
    ['Branch', h('bdi', branch)],
    ['Path', path],
    last && ['Last commit', [branchCommit(last), ' ', note(age(last.updated_ms, ' ago'))]],
    running && running.id !== last?.commit && ['Running', [commitLabel(running), ' ', note('until the next release')]],
    ['URL', siteLink(last?.url)],
    ['Polls', [`every ${span(intervalMs)}`, hook && `, and on hooks to ${hook.domain}`]],
    ['Credential', credential && `secret ${credential}`],
    ['SSH host key', source.status.host_key],
    ['Previews', previews && `${previews.pattern}, below ${previews.domain}`],
  ]);
}

/**
 * @param {string} name
 * @param {Source} [source]
 * @param {Commit} [running] the commit of the version that runs
 */
export function sourceTab(name, source, running) {
  if (!source) {
    const path = one('git-sources', name);
    if (S.known.get(path)?.problem?.status !== 404) return missing(path);
    return sourceSummary(S.path[0], name) || [answer('off', `${name} follows no branch.`), acts(opens('Follow a branch', 'member', ['source-add', name]))];
  }
  const follower = get(one('services', source.service), 3e3);
  const started = runsOf(follower?.machines ?? []);
  if (!started.length) get(one('services', source.service), 1e3);
  const buildLog = may('viewer') && section('Build log', null,
    log(one('services', source.service, '/logs'), cli('git', 'logs', name, '--follow'), started));
  return [
    h('div', { key: 'progress', 'aria-live': 'polite' }, progress(source, follower)),
    h('section', { key: 'actions' }, sourceActions(source)),
    h('div', { key: 'previews' }, previewTable(source)),
    h('div.split', { key: 'log' }, h('div.build', buildLog),
      h('div', section('Source', null, sourceFacts(source, running), command(cli('git', 'inspect', name))))),
  ];
}

/**
 * Stands in for a project that does not exist: before its first release, or because the repository has an app.
 * @type {(name: string, kind: 'projects' | 'apps', source?: Source) => unknown}
 */
export function undeployedPage(name, kind, source) {
  const path = one(kind, name);
  if (!source || S.known.get(path)?.problem?.status !== 404) return page(name, { up: [kind] }, missing(path));
  get(path, 2e3);
  const isApp = kind === 'projects' && pageOf(followed(source)) === 'apps';
  const view = isApp && get(one('apps', name), 3e3) && button('View app', ['apps', name], 'main');
  return page(name, { up: [kind], mood: sourceState(source), sub: isApp ? 'App' : 'Not deployed yet', acts: view },
    h('div', { key: 'tab source' }, sourceTab(name, source)));
}

/**
 * The sources that have neither a project nor an app yet.
 * @param {{name: string}[]} [projects]
 */
export function undeployedSources(projects) {
  const lacks = (list) => (source) => list && !list.some((it) => it.name === source.name);
  const candidates = (items(T('git-sources')) ?? []).filter(lacks(projects));
  const sources = candidates.length ? candidates.filter(lacks(items(T('apps')))) : [];
  const row = (it) => [to('projects', it.name), state(...sourceState(it)), it.settings.url, h('bdi', it.settings.branch)];
  return sources.length > 0
    && section('Not deployed yet', null, table('Not deployed yet', ['Name', 'State', '~Repository', '~Branch'], sources, row));
}
