// Every page and every form, for an operator and a tenant, with bare and with full answers.
import { S } from './state.js';
import { FORMS, pages } from './frame.js';
import { palette } from './palette.js';
import { HOSTILE, all, answerOf, check, checkBody, described, draw, healthy, text, visit } from './samples.js';

const TENANT = { subject: 'member acme/anna', role: 'admin', tenant: 'acme' };
const PARTS = { machines: ['log', 'terminal', 'console', 'screen', 'moves'], services: ['log'], projects: ['log', 'file', 'version', 'source'], apps: ['log', 'source'] };
// What a field takes.
const TYPED = { age: '1h', cpu: '2', memory: '1g', size: '20g', publish: '80:80', env: 'A=b', variables: 'A=b', labels: 'A=b', ttl: '1d', every: '1d', timeout: '1h', standby_every_ms: '5s', drill_every_ms: '7d', command: 'a "b c"' };

function inspect(tree, where) {
  const slip = /.{0,60}(undefined|NaN|\[object|null).{0,20}/.exec(text(tree));
  check(!slip, `${where}: ${slip?.[0]}`);
  for (const { tag, props } of all(tree)) {
    for (const address of [props.href, props.src].filter(Boolean)) check(/^(#\/|console\/)[^<"\u202e]*$/.test(address), `${where}: ${tag} leads to ${address}`);
    const form = /^#\/do\/([\w-]+)/.exec(props.href)?.[1];
    check(!form || FORMS.has(form), `${where}: there is no form ${form}`);
  }
}

for (const me of [undefined, TENANT]) {
  visit([], me);
  const paths = pages().flatMap(([kind]) => [[kind], [kind, HOSTILE], ...(PARTS[kind] || []).map((part) => [kind, HOSTILE, part])]);
  for (const path of paths) for (let turn = 0; turn < 6; turn++) {
    visit(path, me);
    inspect(draw(turn), `${path} ${turn}`);
    if (S.wantedLog) described('GET', `${S.wantedLog.path}?follow=true&tail=1`);
    check(!me || [...S.wanted.keys()].every((it) => !/^v1\/(status|nodes|history)/.test(it)), `${path}: a tenant asks for ${[...S.wanted.keys()]}`);
    palette({ text: '', at: 0 });
  }
}

// Applying a secret needs a service that uses it: see daily-work.js.
for (const id of [...FORMS.keys()].filter((it) => it !== 'secret-apply')) for (const turn of [1, 2, 3]) {
  visit(['do', id, 'one', '2']);
  // Cancelling needs a running operation.
  draw(turn, (path, value) => healthy(path, value) || (id === 'project-cancel' && path.endsWith('/projects/one') && Object.assign(value, { monitor: 'a' })));
  for (const f of S.form.described.fields || []) S.form.values[f.id] = f.check || TYPED[f.id] || '7';
  if (S.form.values.pattern) S.form.values.previewDomain = '7';
  if (S.form.before.env) S.form.before.env = '';
  const unchecked = draw(turn, healthy);
  check(S.form.request, `${id} has no request: ${text(unchecked)}`);
  const { method, path, body, key } = S.form.request, operation = described(method, `${path}${path.includes('?') ? '&' : '?'}dry_run=true`);
  if (body) checkBody(body, operation.requestBody.content['application/json'].schema, id);
  check(all(unchecked).find((it) => it.props.class?.includes('main')).props['aria-disabled'], `${id} can be sent before its dry run`);
  S.form.rehearsal = { key, answer: answerOf(method, path, turn) };
  inspect(draw(turn, healthy), id);
  check(text(draw(turn, healthy)).includes('Equivalent commandsmartnode '), `${id} shows no command`);
  S.form.sent = { answer: S.form.rehearsal.answer };
  inspect(draw(turn, healthy), `${id}, sent`);
}
