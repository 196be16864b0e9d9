// New projects from git and the catalog, and the pages of a git source.
import { S, io } from './state.js';
import { dotenvText } from './versions.js';
import { HOSTILE, all, check, draw, healthy, same, text, visit } from './samples.js';

const MEMBER = { subject: 'member default/ben', role: 'member', tenant: 'default' };
/** @type {Record<string, object>} Response fields by the last segments of a path. */
let responses = {};

const render = () => draw(0, (path, value) => {
  healthy(path, value);
  Object.assign(value, Object.entries(responses).find(([end]) => path.split('?')[0].endsWith(end))?.[1]);
});
/** @param {...string} texts */
function shows(...texts) {
  const page = text(render());
  for (const it of texts) check(page.includes(it), `no "${it}" in: ${page}`);
}
/** @type {(path: string, ...texts: string[]) => void} */
function open(path, ...texts) {
  visit(path.split('/'), MEMBER);
  shows(...texts);
}
/** @type {(values: object, ...texts: string[]) => void} */
function fill(values, ...texts) {
  Object.assign(S.form.values, values);
  shows(...texts);
}
const links = () => all(render()).filter((it) => it.props.class === 'external').map((it) => it.props.href);

// A new token is stored first, and is in neither the dry run, the source nor the command.
open('do/project-git', 'Ask an operator to run:smartnode tenant update default --allow-builds');
fill({ url: 'git@git.test:acme/My_Shop.git', access: 'key', key: ' KEY\n\n', domain: 'web=https://Shop.test/=8000' },
  '--project-name my-shop --credential-file FILE --domain web=shop.test=8000');
const { path, body, dryBody, key } = S.form.request;
same([path, body.credential, dryBody.credential], ['v1/tenants/default/git-sources/my-shop', 'git-my-shop-credential', undefined]);
same(body.domain, { host: 'shop.test', service: 'web', port: 8000 });
check(!key.includes('KEY'), 'the key is not part of the source');
S.form.rehearsal = { key, answer: { settings: {}, service: 'git-my-shop' } };
io.send = (...given) => { responses.sent = given.at(-1); };
all(render()).find((it) => text(it) === 'Deploy my-shop').props.onclick();
same(responses.sent, [['PUT', 'v1/tenants/default/secrets/git-my-shop-credential', { value: 'KEY\n' }]]);
S.form.rehearsal = { key, problem: { code: 'unproven', detail: 'not verified', value: 'shop.test' } };
shows('Add domain shop.test');
fill({ domain: 'shop.test=80' });
same(S.form.request.body.domain, { host: 'shop.test', port: 80 });
fill({ domain: 'shop.test/a b' }, 'Invalid domain');

for (const [kind, label] of [['projects', 'A project'], ['apps', 'An app'], ['git-sources', 'A git source']]) {
  responses = { [kind]: { items: [{ name: 'shop' }] } };
  open('do/project-git');
  fill({ url: 'https://git.test/acme/shop/' }, `${label} named shop already exists`);
  check(!S.form.request, 'an existing source is not overwritten');
}

// Branch names, subjects and URLs come from the repository.
const main = { branch: 'main', commit: 'abcdef012345', subject: HOSTILE, state: 'building', name: 'shop', kind: 'project', generation: 2 };
const preview = { ...main, branch: HOSTILE, name: 'shop-try', state: 'released', url: 'https://try.shop.test' };
const settings = { url: 'https://git.test/shop', branch: 'main', interval_ms: 5e3, hook: { domain: 'shop.test/.hook', secret: 's' }, credential: 'c', variables: { A: '1' } };
const source = { name: 'shop', settings, status: { polls: 1, branches: [main, preview] }, generation: 2, polls: 1, service: 'git-shop' };
const versions = [{ number: 1, worked: true, state: 'succeeded', made_by: 'git:shop', commit: { id: '1234567890', subject: 'First' } }];
responses = { 'git-sources/shop': source, 'git-sources': { items: [source] }, 'projects/shop': { name: 'shop', versions } };
open('projects/shop', 'Follows main of https://git.test/shop: building', '1234567 First', `${HOSTILE}released`);
same(links(), ['https://try.shop.test']);
visit(['projects', 'shop-try'], MEMBER);
S.known.set('v1/tenants/default/git-sources/shop-try', { problem: { status: 404 } });
shows(`Preview of the branch ${HOSTILE} of shop`);
open('projects/shop/source', `abcdef0 ${HOSTILE}`, 'Running1234567 First', 'Poll now');
same(text(all(render()).find((it) => it.props['aria-current'] === 'step')), 'Build');
same(S.wantedLog.path, 'v1/tenants/default/services/git-shop/logs');
preview.url = 'data:text/html,x';
same(links(), []);

Object.assign(main, { state: 'failed', message: 'no such file' });
shows('no such file\nPush a fix');
source.generation = 3;
open('projects/shop/source', 'Waiting for the next poll');
source.status.error = 'access denied';
shows('access denied\nCheck the URL');

// An edit keeps the settings that the form does not show.
open('do/source-edit/shop');
fill({ access: 'none', variables: '' }, '--credential none --remove-env A');
same(S.form.request.body, { ...settings, credential: undefined, variables: {} });

// Previews that end need a confirmation.
preview.branch = 'try/a.b';
for (const [pattern, ends] of [['try/*', false], ['*/a*b', false], ['try/a.b', false], ['', true], ['try/a*a.b', true], ['*x*', true]]) {
  fill({ pattern, previewDomain: 'previews.test' });
  same([pattern, text(render()).includes('Type shop to confirm')], [pattern, ends]);
}

// A new credential reaches the follower through its source.
const machine = { labels: { 'git-source': 'shop' }, secrets: { '/key': 'c@1' } };
Object.assign(responses, { secrets: { items: [{ name: 'c', used_by: ['service git-shop'] }] }, services: { items: [{ name: 'git-shop', spec: { machine } }] } });
open('do/secret-apply/c', 'smartnode up -p shop --git');
same([S.form.request.method, S.form.request.body], ['PUT', settings]);
delete responses.services;

delete responses['projects/shop'];
open('projects', 'Not deployed yet', 'shoppoll failed');
visit(['projects', 'shop'], MEMBER);
S.known.set('v1/tenants/default/projects/shop', { problem: { status: 404 } });
shows('Not deployed yet', 'Build log');

// A domain replaces the variable of the port.
const variables = [{ name: 'PORT', default: '80', replaced_by_domain: true }, { name: 'SSH', default: '22' }];
responses = { catalog: { items: [{ name: 'wiki', description: 'Wiki', images: ['wiki:1'], variables, accepts_domain: true }] } };
open('do/project-catalog');
fill({ 'variable-PORT': '81' }, 'smartnode catalog init wiki wiki && cd wiki && smartnode up --env PORT=81 --wait');
fill({ domain: 'wiki.test', 'variable-SSH': '23' });
same(S.form.request.body, { entry: 'wiki', variables: { SSH: '23' }, domain: 'wiki.test' });
S.form.sent = { answer: { passwords: { admin: 'f00d' }, notes: 'Sign in.' } };
shows('shown only once', 'adminf00d', 'Sign in.');

same(dotenvText({ A: 'a "$b" #\\\nc' }), 'A="a \\"\\$b\\" #\\\\\\nc"\n');
