// JavaScript apps: their versions, and which of them gets how many requests.
import { T, cli, get, items, one, seesCluster } from './state.js';
import { h, acts, age, answer, command, facts, listing, meter, onNode, opens, page, section, state, table, tabs, to } from './parts.js';
import { plan, simple } from './form.js';
import { log } from './log.js';
import { plots } from './plots.js';
import { Mistake, whole } from './words.js';
import { appLink } from './links.js';
import { commitLabel, findSource, previewTable, sourceSummary, sourceTab, undeployedPage } from './sources.js';

export const appState = ({ ready, wanted }) => (wanted ? [ready < wanted ? 'warn' : 'ok', `${ready}/${wanted} ready`] : ['off', 'scaled to zero']);
// Percent of the requests by version, the app's own first.
function shares({ version, previews = [] }) {
  return [[version, 100 - previews.reduce((sum, p) => sum + p.percent, 0)], ...previews.map((p) => [p.version, p.percent])];
}

const ENGINES = { quickjs: 'QuickJS', none: 'None (static site)' };
const engine = (a) => a.engine && [ENGINES[a.engine] || a.engine, a.engine_version].filter(Boolean).join(' ');
const bindings = (a) => a.bindings?.length > 0 && section('Bindings', null, table('Bindings', ['Name', 'Type', 'Target'], a.bindings,
  (b) => [b.name, b.kind, [b.app && to('apps', b.app), b.app && b.target && ' ', b.target]]));

const versionOf = (a, n) => a.versions?.find((v) => v.number === n);

function figures(a) {
  const share = new Map(shares(a)), numbers = [...new Set([...share.keys(), ...(a.versions || []).map((v) => v.number)])].sort((x, y) => y - x);
  const version = (n) => [n, commitLabel(versionOf(a, n)?.commit), age(versionOf(a, n)?.created_ms, ' ago'), n === a.version ? state('ok', 'live') : share.has(n) && state('busy', 'preview'),
    share.has(n) && meter('', share.get(n), 100, 0, true), !share.has(n) && acts(opens('Roll back', 'deployer', ['app-rollback', a.name, n]))];
  return h('div.split', h('div', section('Versions', null, table('Versions', ['Version', !!a.versions?.some((v) => v.commit) && '~Commit', 'Created', 'State', 'Traffic', ''], numbers, version)),
    a.instances.length > 0 && section('Instances', null, table('Instances', ['Machine', 'State', seesCluster() && 'Node', '~Reason'], a.instances,
      (i) => [to('machines', i.name), i.ready ? state('ok', 'ready') : state('busy', 'not ready'), onNode(i.node), i.reason])), bindings(a), plots(one('services', a.name))),
  h('div', section('Details', null, facts([['URL', appLink(a)], ['Port', a.port], ['Engine', engine(a)], ['Volume', a.volume && to('volumes', a.volume)],
    ['Schedules', a.schedules?.join('; ')], ['Variables', a.variables.join(', ')], ['Secrets', a.secrets.join(', ')]]),
    command(cli('app', 'inspect', a.name)))));
}

function app(name, tab = '') {
  const path = one('apps', name), a = get(path, 5e3), source = findSource(name);
  if (!a) return undeployedPage(name, 'apps', source);
  return page(name, { up: ['apps'], mood: appState(a), sub: `App, version ${a.version}`,
    acts: [opens('Delete', 'member', ['app-delete', name]), a.engine !== 'none' && opens('Deploy code', 'deployer', ['app-deploy', name]),
      a.previews?.length > 0 && opens('Split traffic', 'deployer', ['app-traffic', name], 'main')] },
  a.waiting && answer('warn', a.waiting), tabs(['apps', name], { '': 'Overview', source: 'Source', log: 'Logs' }, tab),
  h('div', { key: `tab ${tab}` }, tab === 'source' ? sourceTab(name, source, versionOf(a, a.version)?.commit) : tab === 'log' ? log(`${path}/logs`, cli('app', 'logs', '--follow', name), a.instances.filter((i) => i.ready).map((i) => i.name))
    : [sourceSummary('apps', name, source), source && previewTable(source), figures(a)]));
}

export const apps = (name, tab) => (name ? app(name, tab) : listing('Apps', { path: T('apps'), list: items(T('apps')), line: cli('app', 'list'), heads: ['App', 'State', 'Traffic', 'URL'],
  none: ['No apps yet', 'An app is JavaScript code that handles HTTP requests. Deploy one from its directory, or from git with New project on the Projects page.', cli('app', 'deploy')],
  row: (a) => [to('apps', a.name), state(...appState(a)), shares(a).map(([n, part]) => `${part} % version ${n}`).join(', '), appLink(a) || (a.port && `port ${a.port}`)] }));

const planned = { says: plan, revision: (dry) => dry.revision };

const EXAMPLE = 'export default {\n  async fetch(request, env) {\n    return new Response("Hello\\n");\n  },\n};\n';

export const forms = {
  'app-deploy'(name) {
    const a = get(one('apps', name), 5e3), isUploaded = ['deno', 'bun'].includes(a?.engine) || (a?.engine === 'workerd' && !a.engine_version);
    return a && { ...planned, title: `Deploy code to ${name}`, up: ['apps', name], role: 'deployer', layout: 'editor', button: 'Deploy',
      intro: `This module replaces all of the app's code. The app keeps its engine, bindings, files, variables, secrets and limits.`,
      fields: [{ id: 'code', label: 'Main module', needed: true, area: 16, start: EXAMPLE, help: 'JavaScript, with all packages bundled' },
        ...a.volume ? [] : [{ id: 'preview', label: 'Run as a preview, beside the current version', check: true }]],
      request(v) {
        if (isUploaded) throw new Mistake(`This app includes its own ${a.engine}, which only the command line can upload`);
        return ['PUT', one('apps', name), { code: { main: 'main.js', modules: { 'main.js': v.code } }, preview: !!v.preview }];
      },
      line: (v) => cli('app', 'deploy', '--name', name, !!v.preview && '--preview') };
  },
  'app-delete': (name) => simple(`Delete ${name}`, ['apps'], 'member', ['DELETE', one('apps', name)], cli('app', 'delete', name), { ...planned, confirm: name }),
  'app-rollback': (name, n) => simple(`Roll back to version ${n}`, ['apps', name], 'deployer', ['POST', one('apps', name, '/rollback'), { to: +n }], cli('app', 'rollback', name, '--to', n), planned),
  'app-traffic'(name) {
    const a = get(one('apps', name), 2e3), all = a ? shares(a) : [];
    return a && { ...planned, title: `Split traffic for ${name}`, up: ['apps', name], role: 'deployer', button: 'Apply',
      fields: all.map(([n, part]) => ({ id: `v${n}`, label: `Version ${n}`, help: 'Percentage of requests', now: String(part) })),
      request: (v) => ['PUT', one('apps', name, '/traffic'), { parts: all.map(([version]) => ({ version, percent: whole(v[`v${version}`]) })) }],
      line: (v) => cli('app', 'traffic', name, all.map(([n]) => `${n}=${v[`v${n}`]}`)) };
  },
};
