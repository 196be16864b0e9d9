// Compose projects: their services and versions, and deploying a file.
import { S, T, cli, get, io, items, one } from './state.js';
import { h, action, age, listing, opens, page, section, state, table, tabs, to, worstFirst } from './parts.js';
import { plan, warning } from './form.js';
import { log, runsOf } from './log.js';
import { rollout, serviceHeads, serviceList, serviceRow, serviceState } from './services.js';
import { Mistake, env, many } from './words.js';
import { lifecycleButtons } from './lifecycle.js';
import { releaseNotices, versionTab, versionTable } from './releases.js';
import { originTabs } from './new-project.js';
import { findSource, previewTable, sourceSummary, sourceTab, undeployedPage, undeployedSources } from './sources.js';
import { editPreview, editedVersion, fileTab, lastGoodNumber, versionDiff } from './versions.js';

const WAIT = '?timeout_ms=600000';
const newest = (p) => [...p.versions].sort((a, b) => b.number - a.number);

export function projectState({ operation: op, services, versions }) {
  const ready = services.filter((s) => !s.stopped && s.ready >= s.wanted).length;
  if (op?.state === 'running') return ['busy', op.kind === 'up' ? 'deploying' : `${op.kind} in progress`];
  if (versions.at(-1)?.state === 'pending') return ['busy', 'pending'];
  if (op?.state === 'failed') return ['bad', 'last deployment failed'];
  if (services.length && services.every((s) => s.stopped)) return ['off', 'stopped'];
  if (services.length && versions.at(-1)?.state === 'cancelled') return ['warn', 'last deployment cancelled'];
  return !services.length ? ['off', 'down'] : [ready < services.length ? 'warn' : 'ok', `${ready}/${many(services.length, 'service')} ready`];
}

function project(name, tab = '', version) {
  const path = one('projects', name), p = get(path, 10e3), all = serviceList(), source = findSource(name);
  if (!p) return undeployedPage(name, 'projects', source);
  const own = worstFirst((all || []).filter((s) => s.spec.machine.labels?.project === name), serviceState), [last] = newest(p);
  if (projectState(p)[0] !== 'ok' || tab === 'source') get(path, 2e3);
  const running = p.versions.findLast((it) => it.worked)?.commit;
  const parts = () => [sourceSummary('projects', name, source), own.map(rollout), own.length > 0 && section('Services', null, table('Services', serviceHeads, own, serviceRow)),
    source && previewTable(source), versionTable(p)];
  const removal = p.locked ? [opens('Unlock', 'member', ['project-unlock', name]), action('Take down…', '', null, 'the project is locked')]
    : [last && opens('Lock', 'member', ['project-lock', name]), opens('Take down', 'member', ['project-down', name])];
  return page(name, { up: ['projects'], mood: projectState(p), sub: [`Compose project with ${many(p.services.length, 'service')}`, last && [', deployed ', age(last.created_ms, ' ago'), ` by ${last.made_by}`], p.locked && ', locked'],
    acts: [lifecycleButtons('project', name, p.services), removal, opens('Edit compose file', 'deployer', ['project-up', name], 'main')] },
  releaseNotices(p),
  tabs(['projects', name], { '': 'Overview', source: 'Source', version: 'Deployment', file: 'Compose file', log: 'Logs' }, tab),
  h('div', { key: `tab ${tab}` }, tab === 'source' ? sourceTab(name, source, running) : tab === 'log' ? log(`${path}/logs`, cli('logs', '--project-name', name, '--follow'), runsOf(own.flatMap((s) => s.machines))) : tab === 'file' ? fileTab(p, version) : tab === 'version' ? versionTab(p, version) : parts()));
}

/** @param {import('./versions.js').Project} project */
function versionLabel({ versions }) {
  const last = versions.at(-1);
  const good = lastGoodNumber(versions);
  return good ? `${good} (${last.number} ${last.state})` : last?.number;
}

export function projects(name, tab, version) {
  if (name) return project(name, tab, version);
  const all = items(T('projects'));
  if (all?.some((p) => projectState(p)[0] === 'busy')) items(T('projects'), 2e3);
  return listing('Projects', { path: T('projects'), list: all && worstFirst(all, projectState), line: cli('projects'), heads: ['Project', 'State', '#Version', 'Deployed', 'By'],
    acts: [opens('Deploy compose file', 'deployer', ['project-up']), opens('New project', 'member', ['project-git'], 'main')],
    none: ['No projects yet', 'Select New project to deploy from git or the catalog, or drop a compose file or its folder on this page.', cli('up')],
    row: (p, [last] = newest(p)) => [to('projects', p.name), state(...projectState(p)), versionLabel(p), age(last?.created_ms, ' ago'), last?.made_by] }, undeployedSources(all));
}

const loss = { id: 'loss', label: 'Replace machines even though data on their disks will be lost', check: true };
const syncFields = [{ id: 'sync', label: 'Rerun exited services that mount a folder (--sync)', check: true },
  { id: 'prune', label: 'Delete files that were removed from mounted folders (--sync=delete)', check: true }];
const releaseFields = [{ id: 'snapshot', label: 'Take a snapshot of the volumes first', check: true },
  { id: 'reset', label: 'Overwrite settings, secrets and mounted files that were changed in the cluster', check: true }];
const planned = { role: 'deployer', says: plan, revision: (dry) => dry.revision, against: (dry, v) => dry.losses?.length > 0 && !v.loss && 'data would be lost' };
const lossField = () => (S.form.rehearsal?.answer?.losses?.length || S.form.values.loss ? [loss] : []);
const changes = (dry) => (dry?.changes || []).filter((c) => c.action !== 'keep').length;

export const forms = {
  'project-up'(known) {
    const edited = known ? editedVersion(known) : {};
    if (!edited) return undefined;
    const overwrite = { id: `overwrite-${edited.newer}`, label: `Overwrite version ${edited.newer}`, check: true };
    const others = Object.keys(S.form.values.files || {});
    const chooser = h('div.field', { key: 'choose' }, h('label', { for: 'choose' }, 'Files'), h('input', { id: 'choose', type: 'file', multiple: true, disabled: !!S.form.sent, onchange: (e) => io.take(e.target) }),
      h('p.note', others.length ? `Includes ${many(others.length, 'file')}: ${others.slice(0, 8).join(', ')}` : 'You can also drop a compose file or its folder on this page'));
    return { ...planned, title: known ? `Deploy ${known}` : 'Deploy compose file', up: known ? ['projects', known] : ['projects'], before: [!known && originTabs(), chooser], after: (v) => ['projects', v.name],
      layout: 'editor', preview: (v) => editPreview(known, edited, v),
      against: (dry, v) => (edited.newer && !v[overwrite.id] ? 'the project changed while you were editing' : planned.against(dry, v)),
      button: (v, dry) => (changes(dry) ? `Apply ${many(changes(dry), 'change')}` : 'Deploy'),
      fields: [{ id: 'name', label: 'Project', needed: true, start: known }, { id: 'compose', label: 'Compose file', needed: true, area: 16, start: edited.compose, help: edited.help },
        { id: 'variables', label: 'Variables', area: 3, start: edited.variables, help: 'KEY=value, one per line, as in .env' }, { id: 'orphans', label: 'Delete services that are not in the compose file', check: true },
        ...releaseFields, ...others.length ? syncFields : [], ...lossField(), ...edited.newer ? [overwrite] : []],
      request(v) {
        if (!/^[a-z0-9][a-z0-9_-]*$/.test(v.name)) throw new Mistake(`Invalid project name “${v.name}”: expected only a-z, 0-9, - and _`);
        return ['PUT', one('projects', v.name), { base: v.name === known && !others.length ? edited.newer ?? edited.number : undefined,
          source: { compose: v.compose, files: v.files, variables: Object.fromEntries(env(v.variables)) },
          options: { wait: true, remove_orphans: !!v.orphans, sync: !!(v.sync || v.prune), ...v.prune && { sync_delete: true }, accept_loss: !!v.loss,
            ...v.snapshot && { snapshot: true }, ...v.reset && { overwrite: true } } }];
      },
      line: (v) => cli('up', '--project-name', v.name, !!v.file && ['--file', v.file], !!v.orphans && '--remove-orphans', v.prune ? '--sync=delete' : !!v.sync && '--sync',
        !!v.snapshot && '--snapshot', !!v.reset && '--overwrite', '--wait', !!v.loss && '--yes') };
  },
  'project-rollback': (name, version) => ({ ...planned, title: `Roll back ${name} to version ${version}`, up: ['projects', name], button: `Roll back to version ${version}`,
    intro: 'Deploys the settings and images of that version. Volumes keep their data, and one-shot services such as migrations are skipped.',
    fields: [{ id: 'secrets', label: 'Also restore the secret values of that version', check: true, help: 'By default, secrets keep their current values' }, ...lossField()],
    preview(_, versions = get(one('projects', name))?.versions ?? []) {
      const isUnproven = versions.some((it) => it.number === +version && !it.worked);
      const good = lastGoodNumber(versions);
      return versions.length > 0 && [isUnproven && h('ul.checks', warning(`Version ${version} did not succeed`)),
        good && h('p.soft', `Compared with version ${good}, the last good version:`), versionDiff(name, good ?? versions.at(-1).number, version)];
    },
    request: (v) => ['POST', one('projects', name, '/rollback'), { to: +version, ...v.secrets && { restore_secrets: true }, options: { wait: true, accept_loss: !!v.loss } }],
    line: (v) => cli('up', '--project-name', name, `--rollback=${version}`, !!v.secrets && '--restore-secrets', '--wait', !!v.loss && '--yes') }),
  'project-down': (name) => ({ ...planned, against: null, role: 'member', title: `Take down ${name}`, up: ['projects'], button: `Take down ${name}`, confirm: name,
    intro: 'Deletes the services and networks. Versions, secrets and volumes are kept unless you select them.',
    fields: [{ id: 'purge', label: 'Also delete versions and secrets', check: true }, { id: 'volumes', label: 'Also delete volumes, versions and secrets', check: true }],
    request: (v) => ['POST', one('projects', name, `/down${WAIT}`), { volumes: !!v.volumes, ...v.purge && { purge: true } }],
    line: (v) => cli('down', '--project-name', name, v.volumes ? '--volumes' : !!v.purge && '--purge') }),
};
