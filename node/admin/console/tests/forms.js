// A form that changes a service: what it sends, and when it refuses to.
import { S, io } from './state.js';
import { all, check, draw, healthy, same, text, visit } from './samples.js';

let service, sent;
const answers = (path, value) => {
  healthy(path, value);
  if (path.endsWith('/services/web')) service = Object.assign(value, { revision: 4, wanted: 2, spec: { replicas: 2, machine: { image: 'a', cpu_millis: 100, memory_bytes: 1 << 26, env: { KEY: 'two\nlines', OLD: '1' } } } });
};
const main = () => all(draw(1, answers)).find((it) => it.tag === 'button' && /Replace|Apply/.test(text(it)));
const checked = () => { draw(1, answers); S.form.rehearsal = { key: S.form.request.key, answer: { changes: { at_once: [], by_replacement: ['env'] } } }; };
io.send = (revision) => { sent = revision; };

visit(['do', 'service-change', 'web']);
draw(1, answers);
same(S.form.request, undefined);

// Only what was changed is sent.
S.form.values.env = `${S.form.before.env.replace('OLD=1', '')}\nNEW=it's`;
checked();
same(S.form.request.body, { spec: { machine: { env: { NEW: "it's", OLD: null } } } });
check(text(draw(1, answers)).includes("smartnode service update web --env 'NEW=it'\\''s' --remove-env OLD"), 'the command');
main().props.onclick();
same([text(main()), sent], ['Replace 2 machines', 4]);

// The dry run of other values counts for nothing.
S.form.values.memory = '1g';
same(main().props.title, 'the change has not been validated yet');
S.form.values.memory = '1 GB';
check(main().props.title.includes('expected a size'), 'a mistake is named');
delete S.form.values.memory;

S.form.values.limit = '512m';
check(text(draw(1, answers)).includes('--burst-memory 512MiB'), 'the limit has a flag');
same(S.form.request.body.spec.machine.burst_memory_bytes, 512 << 20);
delete S.form.values.limit;

// Somebody else scales it.
service.spec.replicas = 5;
service.revision = 9;
checked();
same(main().props.title, 'the resource changed while you were editing');
all(draw(1, answers)).find((it) => it.tag === 'button' && text(it) === 'Continue with these changes').props.onclick();
main().props.onclick();
same([sent, S.form.request.body.spec.replicas], [9, undefined]);

// The session ends, and the node loses its majority.
S.me = null;
check(text(draw(1)).includes('Your unsaved changes will be restored'), 'the login');
S.me = { subject: 'token', role: 'viewer', tenant: 'default' };
same(main().props.title, 'requires the deployer role; your role is viewer');
S.me = { subject: 'root@n1', role: 'operator' };
Object.assign(S.known.get('v1/status').value, { writable: false, node: 'n1', voters: [{ alive: true }, { alive: false }, { alive: false }] });
same(main().props.title, 'n1 can reach only 1 of 3 voters, and writes require 2');

// Moves and drains are cold only on request, and only a virtual machine has the choice.
const ofKind = (kind) => (path, value) => healthy(path, value) || (path.endsWith('/machines/guest') && Object.assign(value.spec, { kind }));
for (const [form, name, command] of [['machine-move', 'guest', 'machine move'], ['node-drain', 'n1', 'node drain']]) {
  visit(['do', form, name]);
  check(!text(draw(1, ofKind('vm'))).includes('--cold'), `${form} is live by default`);
  same(S.form.request.body.cold, undefined);
  all(draw(1)).find((it) => it.props.id === 'field-cold').props.oninput({ target: { checked: true } });
  check(text(draw(1)).includes(`smartnode ${command} ${name} --cold`), `${form} shows the flag`);
  same(S.form.request.body.cold, true);
}
visit(['do', 'machine-move', 'guest']);
check(!text(draw(1, ofKind('container'))).includes('Reboot the guest'), 'a container always moves cold');
