// Project versions, service health, blocked drains, unavailable volumes and member removal.
import { S } from './state.js';
import { all, check, draw, healthy, same, text, visit } from './samples.js';

const MEMBER = { subject: 'member default/ben', role: 'admin', tenant: 'default', token: { id: '07' } };
/** @type {Record<string, object>} Response fields by the last segments of a path. */
let responses = {};

/** @type {() => object} */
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
  visit(path.split('/'), path.includes('node') ? undefined : MEMBER);
  shows(...texts);
}
/** @type {() => string} */
const heading = () => text(all(render()).find((it) => it.tag === 'h1'));

// A version is pending although its deployment has completed and its services are ready.
const operation = { id: 'a', kind: 'up', state: 'done', created_ms: 1, notes: ['shop-web: 2/2 replaced'] };
const versions = ['succeeded', 'failed', 'pending'].map((state, at) => (
  { number: at + 1, state, worked: state === 'succeeded', made_by: 'ci', created_ms: 1, changes: [`web: image app:${at + 1}`] }));
const shop = { name: 'shop', services: [{ ready: 2, wanted: 2 }], versions, operation, monitor: 'b', locked: true };
const diff = [{ path: ['services', 'web', 'image'], before: 'app:1', after: 'app:3' }];
responses = { 'projects/shop': shop, 'versions/3': { base: 1, diff, images: { web: 'app:3@f00d' }, operations: [operation] } };
open('projects/shop', 'Tenant default', 'Version 3 is pending', '2failedweb: image app:2', 'Unlock…');
same(heading(), 'shoppending');
same(all(render()).find((it) => text(it) === 'Take down…').props.title, 'the project is locked');
open('projects/shop/version/3', 'since version 1- services.web.image: app:1+', 'webapp:3f00d', '2/2 replaced');
open('projects/shop/version/9', 'Version not found');
open('do/project-cancel/shop');
same([S.form.request.method, S.form.request.path], ['DELETE', 'v1/operations/b']);
open('do/project-rollback/shop/2', 'Version 2 did not succeed');
check(!S.form.request.body.restore_secrets && S.form.request.body.options.wait, 'a rollback keeps secrets and waits');

shop.versions = versions.slice(0, 2);
open('projects/shop', '1succeeded last good');
open('do/project-up/shop', 'This file is from version 2, which did not succeed', 'Changes since version 1');
open('do/project-rollback/shop/1', 'Compared with version 1');

Object.assign(shop, { services: [], monitor: undefined, versions: versions.slice(0, 1) });
open('projects/shop', 'This project is down', 'Restore…');
open('do/project-cancel/shop', 'has no running operation');
open('do/project-down/shop');
same(S.form.request.body, { volumes: false });

// A crash loop, between two crashes.
const replica = {
  name: 'web-1', state: 'running', health: 'healthy', template: 1, restarts: 3, last_exit: 'out of memory',
  memory_bytes: 120 << 20, memory_limit_bytes: 128 << 20,
};
const alerts = ['other', 'default'].map((tenant) => ({ kind: 'service', name: `${tenant}/web`, reason: `loop in ${tenant}` }));
responses = {
  'services/web': { name: 'web', ready: 1, wanted: 1, stopped: false, rollout: { state: 'done' }, machines: [replica] },
  alerts: { items: alerts },
};
open('services/web', 'loop in default', 'healthy13120 MiB / 128 MiB', 'Last exit: out of memory');
check(!text(render()).includes('loop in other'), "another tenant's alert is hidden");
same(heading(), 'web1/1 ready, has alerts');

const moves = [{ tenant: 'acme', machine: 'db-1', from: 'n1', to: 'n2', reason: 'needs --force' }];
responses = { 'nodes/n1': { name: 'n1', draining: true, machines: 1 }, drain: { moves } };
open('do/node-drain/n1');
S.form.rehearsal = { key: S.form.request.key, answer: { moves } };
shows('acme/db-1: n1 → n2; needs --force');
open('nodes/n1', 'acme/db-1: needs --force');
responses.operations = { items: [{ kind: 'drain', subject: 'n1', state: 'running', phase: 'waiting: a job runs; db is alone' }] };
open('nodes/n1', 'The drain is waiting:\na job runs\ndb is alone');

responses = { 'volumes/data': { node: '-', machines: ['db-1'], unavailable_since_ms: 1 } };
open('volumes/data', 'Unavailable since');
check(!/in use|fails now/.test(text(render())), 'an unavailable volume is not shown as working');

const replicated = { node: '-', machines: ['db-1'], replication: 'strict', throttle: true, copies: [{ node: '-', complete: true, in_sync: true }] };
responses = { 'volumes/data': replicated };
open('volumes/data', 'loses no flushed writes', 'copy, in sync', 'Replicationstrict');
check(!text(render()).includes('Throttle'), 'a synchronous volume has no throttle');
responses = { 'volumes/data': { ...replicated, active_replication: 'async', copies: [] } };
open('volumes/data', 'async, strict pending', 'machine restart db-1');

// Token chains are followed, but not through other members or the session's token.
const ANNA = 'member default/anna';
const tokens = [
  ['01', ANNA, 'anna'], ['02', 'token default/03 (ci)'], ['03', ANNA], ['04', ANNA, 'ben'],
  ['05', 'member default/ben'], ['06', `${ANNA}bel`], ['07', ANNA],
].map(([id, creator, member]) => ({ id, made_by: creator, member, role: 'admin', tenant: 'default' }));
responses = {
  'v1/tenants': { items: [{ name: 'default' }, { name: 'staging' }] },
  'staging/members': { items: [{ name: 'anna', role: 'admin' }] },
  'api-tokens': { items: tokens },
  'default/vpn-clients': { items: [{ name: 'laptop', made_by: ANNA }, { name: 'runner', made_by: 'token default/02 from ::1' }] },
  sinks: { items: [{ name: 'chat', target: 'chat.test' }, { name: 'old', target: 'old.test' }] },
  events: { items: [{ kind: 'put-sink', tenant: 'default', subject: 'chat', actor: `${ANNA} from 192.0.2.1` }] },
};
open('do/member-remove/anna', 'VPN client laptop in tenant defaultNot revoked', 'role admin in tenant staging', '(creator unknown)');
same(S.form.described.deletesFirst, []);
Object.assign(S.form.values, { revoke: true, everywhere: true });
shows('--revoke-created --all-tenants', 'used by your session');
same(S.form.described.deletesFirst.map((it) => it.path.split('/').pop()), ['chat?tenant=default', 'runner', '04', '02', '03', 'anna']);
S.known.set('v1/api-tokens?limit=1000', { problem: { detail: 'timed out' } });
render();
same(S.form.described.against(), 'failed to list all access: timed out');
S.form.values = {};
render();
check(!S.form.described.against(), 'a failed list does not block a plain removal');
responses['default/vpn-clients'].items[0].made_by = `${ANNA} from 192.0.2.1`;
open('do/member-remove/anna', 'VPN client laptop in tenant defaultNot revoked');
same(S.form.described.deletesFirst, []);
