// The form that creates a project from a built-in entry of the catalog.
import { S, T, bare, cli, items, one } from './state.js';
import { h, copy, facts } from './parts.js';
import { operation, plan } from './form.js';
import { domainLink } from './links.js';
import { domainRemedy, nameCheck, originTabs } from './new-project.js';
import { quote } from './words.js';

/**
 * @typedef {{name: string, description: string, images: string[], passwords: string[], accepts_domain: boolean,
 *   variables: {name: string, default: string, replaced_by_domain: boolean}[]}} Entry
 */

/** @type {(text?: string) => string} */
const hostOf = (text = '') => text.trim().replace(/^https?:\/\/|\/$/g, '').toLowerCase();

/** @type {(created: {operation?: object, passwords: Record<string, string>, notes: string}, host: string) => unknown} */
function result(created, host) {
  const passwords = Object.entries(created.passwords).map(([name, value]) => (
    [name, h('div.line', h('code.secret', value), copy(value, `Copy ${name}`))]));
  const routed = host && items(T('domains'), 2e3)?.find((it) => [it.domain, it.unicode].includes(host));
  return [
    passwords.length > 0 && [h('p', 'Copy the passwords now: they are shown only once.'), facts(passwords)],
    h('p', created.notes),
    routed && h('p', domainLink(routed.domain)),
    created.operation && operation(created.operation),
  ];
}

function catalogForm() {
  const checkName = nameCheck();
  /** @type {Entry[] | undefined} */
  const entries = items(T('catalog'));
  if (!entries?.length) return undefined;
  const entry = entries.find((it) => it.name === S.form.values.entry) ?? entries[0];
  const host = entry.accepts_domain ? hostOf(S.form.values.domain) : '';
  const variables = entry.variables.filter((it) => !(host && it.replaced_by_domain));
  const changed = (values) => variables.map((it) => [it.name, values[`variable-${it.name}`], it.default])
    .filter(([, value, initial]) => value && value !== initial).map(([name, value]) => [name, value]);
  return {
    title: 'New project',
    up: ['projects'],
    before: originTabs(),
    fields: [
      { id: 'entry', label: 'Application', list: entries.map((it) => [it.name, it.description]), help: `Runs ${entry.images.join(', ')}` },
      { id: 'name', label: 'Name', needed: true, start: entry.name },
      ...entry.accepts_domain ? [{ id: 'domain', label: 'Domain', help: 'Optional. Without it, the HTTP port is published on every node' }] : [],
      ...variables.map((it) => ({ id: `variable-${it.name}`, label: it.name, start: it.default })),
    ],
    request(values) {
      checkName?.(values.name);
      const body = { entry: entry.name, variables: Object.fromEntries(changed(values)), domain: host || undefined };
      return ['POST', one('projects', values.name, '/from-catalog'), body];
    },
    line: (values) => [
      bare('catalog', 'init', entry.name, values.name),
      `cd ${quote(values.name)}`,
      cli('up', changed(values).map((pair) => ['--env', pair.join('=')]), !!host && ['--domain', host], '--wait'),
    ].join(' && ') + (host ? '  # this keeps the published HTTP port' : ''),
    says: (dry) => plan(dry.plan ?? {}),
    remedies: (problem) => domainRemedy(problem, host),
    button: (values) => `Deploy ${values.name}`,
    result: (created) => result(created, host),
    after: (values) => ['projects', values.name],
  };
}

export const forms = { 'project-catalog': catalogForm };
