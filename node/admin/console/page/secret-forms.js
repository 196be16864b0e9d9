// Setting a secret, and applying it to the services and machines that use it.
import { S, T, cli, get, items, one } from './state.js';
import { sentences, warning } from './form.js';
import { Mistake, many, named } from './words.js';

/** @typedef {import('./follow-ups.js').FollowUp & {kind: string, command: string}} Update */

/**
 * A direct update would end a follower's access, so this sets its source again.
 * @type {(source: import('./sources.js').Source) => Update}
 */
const followerUpdate = ({ name, settings }) => ({
  kind: 'service',
  label: `Restart of git source ${name}, which deploys its newest commit`,
  request: ['PUT', one('git-sources', name), settings],
  command: cli('up', '-p', name, '--git', settings.url),
});

/**
 * The requests that move each user of a secret to its current version. Undefined while they load.
 * @type {(secret: string) => Update[] | undefined}
 */
function updatesFor(secret) {
  const secrets = items(T('secrets'));
  if (!secrets) return undefined;
  const updates = [];
  for (const user of secrets.find((it) => it.name === secret)?.used_by ?? []) {
    const [kind, name] = user.split(' ');
    if (kind !== 'service' && kind !== 'machine') continue;
    const all = items(T(`${kind}s`));
    if (!all) return undefined;
    const spec = all.find((it) => it.name === name)?.spec;
    const mounts = Object.entries((kind === 'service' ? spec?.machine : spec)?.secrets ?? {})
      .filter(([, reference]) => reference.split('@')[0] === secret);
    if (!mounts.length) continue;
    const followed = spec.machine?.labels?.['git-source'];
    if (followed) {
      const source = get(one('git-sources', followed));
      if (!source) return undefined;
      updates.push(followerUpdate(source));
      continue;
    }
    const patch = { secrets: Object.fromEntries(mounts.map(([path]) => [path, secret])) };
    updates.push({
      kind,
      label: `${kind === 'service' ? 'Rolling update' : 'Restart'} of ${user}`,
      request: ['PATCH', one(`${kind}s`, name), { spec: kind === 'service' ? { machine: patch } : patch }],
      command: cli(kind, 'update', name, '--secret', secret),
    });
  }
  return updates;
}

/** @param {Update[]} updates */
function countUsers(updates) {
  const counts = ['service', 'machine'].map((kind) => [updates.filter((it) => it.kind === kind).length, kind]);
  return counts.filter(([count]) => count).map(([count, kind]) => many(count, kind)).join(' and ');
}

/** @param {string} [start] */
function setForm(start) {
  const updates = updatesFor(S.form.values.name?.trim() ?? start);
  const applied = (values) => (values.apply && updates) || [];
  const applyField = { id: 'apply', label: 'Apply the new value now', check: true, start: true };
  return {
    title: start ? `Update ${start}` : 'New secret',
    up: ['secrets'],
    fields: [
      { id: 'name', label: 'Name', needed: true, start },
      { id: 'value', label: 'Value', needed: true, area: 4, help: 'The value is not shown again after you save it' },
      ...updates?.length ? [applyField] : [],
    ],
    against: () => !updates && 'the users of this secret are still loading',
    button: (values) => (applied(values).length ? `Save and update ${countUsers(updates)}` : `Save ${values.name}`),
    request: (values) => ['PUT', one('secrets', named(values.name)), { value: values.value }],
    followUps: applied,
    line: (values) => [cli('secret', 'set', values.name, 'FILE'), ...applied(values).map((it) => it.command)]
      .join(' && '),
    says: (_, values) => updates?.length > 0 && (values.apply
      ? sentences(updates.map((it) => it.label))
      : warning(`The old value stays in ${countUsers(updates)} until you apply the secret`)),
  };
}

/** @param {string} name */
function applyForm(name) {
  const updates = updatesFor(name);
  return updates && {
    title: `Apply ${name}`,
    up: ['secrets'],
    intro: 'Services and machines that already have the current value keep running.',
    button: `Update ${countUsers(updates)}`,
    request() {
      if (!updates.length) throw new Mistake(`No service or machine uses ${name}`);
      return updates[0].request;
    },
    followUps: () => updates.slice(1),
    line: () => updates.map((it) => it.command).join(' && '),
    says: () => sentences(updates.map((it) => it.label)),
  };
}

export const forms = { 'secret-set': setForm, 'secret-apply': applyForm };
