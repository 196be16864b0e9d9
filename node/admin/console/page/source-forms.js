// The forms that make a project or an app follow a branch, and that change or end that.
import { S, T, bare, cli, get, items, may, one, ownTenant } from './state.js';
import { h, command } from './parts.js';
import { sentences, simple, warning } from './form.js';
import { domainRemedy, nameCheck, originTabs, remedy } from './new-project.js';
import { BUILD_RISK } from './tenant-policy.js';
import { Mistake, env, envText, span } from './words.js';

/** @typedef {Record<string, string>} Values */

const STORED = 'secret:';
const SECRET_FIELDS = new Map([
  ['token', { id: 'token', label: 'Token', needed: true, secret: true, help: 'A token with read access, or USER:TOKEN' }],
  ['key', { id: 'key', label: 'Private key', needed: true, area: 4, help: 'Without a passphrase. Add its public key to the repository as a deploy key' }],
]);

/** @type {(text?: string) => string} */
const lastPart = (text = '') => text.trim().split(/[/:]/).findLast((part) => /\w/.test(part)) ?? '';
/** @type {(values: Values) => string} */
const suggestedName = ({ url, path }) => (lastPart(path) || lastPart(url).replace(/\.git$/, ''))
  .toLowerCase().replace(/[^a-z0-9]+/g, '-').replace(/^-|-$/g, '');
/** @type {(name: string) => string} */
const credentialName = (name) => `git-${name}-credential`;
/** @type {(name: string) => string[]} */
const sourcePage = (name) => [items(T('apps'))?.some((it) => it.name === name) ? 'apps' : 'projects', name, 'source'];

/** @type {(domain?: {host: string, service?: string, port?: number}) => string} */
const domainText = (domain) => [domain?.service, domain?.host, domain?.port].filter(Boolean).join('=');

/** @param {string} text `[SERVICE=]HOST[=PORT]`, where HOST may be pasted as a URL */
function parseDomain(text) {
  if (!text) return undefined;
  const [, service, host, port] = /^(?:([\w.-]+)=(?!\d+$))?(?:https?:\/\/)?([^\s=/]+)\/?(?:=(\d{1,5}))?$/.exec(text) ?? [];
  if (!host || port > 65535) throw new Mistake(`Invalid domain “${text}”: expected HOST, or SERVICE=HOST=PORT`);
  return { host: host.toLowerCase(), service, port: port && Number(port) };
}

/** @type {(settings: object, isNew: boolean) => object[]} */
function sourceFields(settings, isNew) {
  const { values } = S.form;
  const stored = (items(T('secrets')) ?? []).map(({ name }) => [STORED + name, `Stored secret ${name}`]);
  const access = [['none', 'Public repository'], ['token', 'Token (HTTPS)'], ['key', 'Deploy key (SSH)'], ...stored];
  return [
    { id: 'url', label: 'Repository URL', needed: true, start: settings.url, help: 'Example: https://github.com/acme/shop.git' },
    { id: 'branch', label: 'Branch', needed: true, start: settings.branch ?? 'main' },
    { id: 'path', label: 'Path', start: settings.path, help: 'Optional. The directory with the compose file or the app' },
    isNew && { id: 'name', label: 'Name', needed: true, start: suggestedName(values) },
    { id: 'access', label: 'Access', list: access, start: settings.credential && STORED + settings.credential },
    SECRET_FIELDS.get(values.access),
    { id: 'variables', label: 'Variables', area: 3, start: envText(settings.variables), help: 'KEY=value, one per line. Viewers can read them' },
    { id: 'domain', label: 'Domain', start: domainText(settings.domain), help: 'Optional. With several services or ports: SERVICE=HOST=PORT' },
    { id: 'pattern', label: 'Branches with previews', start: settings.previews?.pattern, help: 'Optional. Example: feature/*' },
    (values.pattern ?? settings.previews?.pattern)?.trim()
      && { id: 'previewDomain', label: 'Preview domain', needed: true, start: settings.previews?.domain, help: 'Each preview gets a name below it' },
  ].filter(Boolean);
}

/**
 * Keeps the settings that the form does not show. `credential` is only a secret that already exists.
 * @type {(settings: object, values: Values) => object}
 */
const editedSettings = (settings, values) => ({
  ...settings,
  url: values.url,
  branch: values.branch,
  path: values.path || undefined,
  credential: values.access.startsWith(STORED) ? values.access.slice(STORED.length) : undefined,
  variables: Object.fromEntries(env(values.variables)),
  domain: parseDomain(values.domain),
  previews: values.pattern && values.previewDomain
    ? { ...settings.previews, pattern: values.pattern, domain: values.previewDomain } : undefined,
});

/** @type {(name: string, before: object, values: Values) => string} */
function upCommand(name, before, values) {
  const after = editedSettings(before, values);
  // An omitted flag keeps its value.
  const flag = (word, value, old, cleared = 'none') => (value || old ? [word, value || cleared] : []);
  return cli('up', '--git', after.url, '--branch', after.branch, flag('--path', after.path, before.path, '.'), '--project-name', name,
    SECRET_FIELDS.has(values.access) ? ['--credential-file', 'FILE'] : flag('--credential', after.credential, before.credential),
    Object.entries(after.variables).map((pair) => ['--env', pair.join('=')]),
    Object.keys(before.variables ?? {}).filter((key) => !Object.hasOwn(after.variables, key)).map((key) => ['--remove-env', key]),
    flag('--domain', domainText(after.domain), before.domain),
    flag('--previews', after.previews?.pattern, before.previews), flag('--preview-domain', after.previews?.domain));
}

function buildsNotice() {
  const tenant = ownTenant();
  if (!tenant || tenant.walls?.allow_builds) return undefined;
  const isOperator = may('operator') && !S.site;
  return [
    h('ul.checks', warning(`Tenant ${S.tenant} may not build images, so a compose file with a build will fail. `
      + (isOperator ? BUILD_RISK : 'Ask an operator to run:'))),
    isOperator ? remedy('Allow builds', 'operator', ['PATCH', T(), { allow_builds: true }])
      : command(bare('tenant', 'update', S.tenant, '--allow-builds')),
  ];
}

/** @type {(known: string | undefined, settings: object, checkName: (name: string) => void) => object} */
function sourceForm(known, settings, checkName) {
  const nameOf = (values) => known ?? values.name;
  const newSecret = (values) => SECRET_FIELDS.has(values.access) && credentialName(nameOf(values));
  return {
    fields: sourceFields(settings, !known),
    request(values) {
      checkName(nameOf(values));
      const checked = editedSettings(settings, values);
      const body = { ...checked, credential: newSecret(values) || checked.credential };
      return ['PUT', one('git-sources', nameOf(values)), body, checked];
    },
    // OpenSSH rejects a key without its final line end.
    sendsFirst: (values) => (newSecret(values) ? [['PUT', one('secrets', newSecret(values)),
      { value: values.access === 'key' ? `${values.key.trim()}\n` : values.token.trim() }]] : []),
    line: (values) => upCommand(nameOf(values), settings, values),
    says: (source, values) => sentences(
      newSecret(values) && `Store the ${values.access} as secret ${newSecret(values)}`,
      values.access.startsWith(STORED) && `Log in to ${values.url} with secret ${values.access.slice(STORED.length)}`,
      `Deploy the newest commit of ${values.branch} as ${nameOf(values)}`,
      `Poll for new commits every ${span(source.settings.interval_ms ?? 60e3)}, in service ${source.service}`,
      values.pattern && `Create a preview for each branch that matches ${values.pattern}`),
    remedies: (problem) => [domainRemedy(problem, String(problem?.value).replace(/^\*\./, '')), buildsNotice()],
    next: (source) => sourcePage(source.name),
  };
}

function createForm() {
  const checkName = nameCheck();
  return {
    ...sourceForm(undefined, {}, checkName ?? (() => {})),
    title: 'New project',
    up: ['projects'],
    before: originTabs(),
    against: () => !checkName && 'the names of existing projects are still loading',
    button: (values) => `Deploy ${values.name}`,
  };
}

/** @type {(pattern: string, text: string) => boolean} */
const matchesPattern = (pattern, text) => new RegExp(`^${pattern.replace(/[$()+.?[\\\]^{|}]/g, '\\$&').replace(/\*+/g, '.*')}$`).test(text);

/**
 * The previews that the edited fields delete. Another repository may lack any of the branches.
 * @type {(source: import('./sources.js').Source) => {name: string}[]}
 */
function endingPreviews({ name, settings, status }) {
  const { url = settings.url, branch = settings.branch, pattern = settings.previews?.pattern ?? '' } = S.form.values;
  const stays = (it) => url.trim() === settings.url && it.branch !== branch.trim() && matchesPattern(pattern.trim(), it.branch);
  return (status.branches ?? []).filter((it) => it.name && it.name !== name && it.state !== 'expired' && !stays(it));
}

/** @param {string} name */
function editForm(name) {
  const source = get(one('git-sources', name), 2e3);
  if (!source) return undefined;
  const [base, ending] = [sourceForm(name, source.settings, () => {}), endingPreviews(source)];
  return {
    ...base,
    title: `Source of ${name}`,
    up: sourcePage(name),
    says: (result, values) => [...base.says(result, values), source.problem && warning('This resumes the source'),
      ...ending.map((it) => warning(`This can delete preview ${it.name} with its data`))],
    confirm: ending.length > 0 && name,
    button: 'Save and deploy',
  };
}

/** @param {string} name */
const followForm = (name) => ({
  ...sourceForm(name, {}, () => {}),
  title: `Deploy ${name} from git`,
  up: sourcePage(name),
  intro: `Each commit replaces the running version of ${name}.`,
  button: 'Follow branch',
});

export const forms = {
  'project-git': createForm,
  'source-add': followForm,
  'source-edit': editForm,
  'source-retry': (name) => simple(`Retry ${name}`, sourcePage(name), 'deployer',
    ['POST', one('git-sources', name, '/poll'), { retry: true }], cli('git', 'poll', name, '--retry'),
    { intro: 'Deploys the newest commit again, even if it has failed or was rolled back.', next: () => sourcePage(name) }),
  'source-delete': (name) => simple(`Stop following for ${name}`, sourcePage(name), 'member',
    ['DELETE', one('git-sources', name)], cli('git', 'unfollow', name),
    { intro: `Deletes the source, and its previews with their data. ${name} keeps running.`, button: 'Stop following', confirm: name, after: () => sourcePage(name).slice(0, 1) }),
};
