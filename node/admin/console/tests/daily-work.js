// Diffs, links, axes, bills and the forms that edit a project or apply a secret.
import { S } from './state.js';
import { axisTop } from './axes.js';
import { projectTotals, usageCsv } from './bill.js';
import { diffLines } from './diff.js';
import { notableEvents } from './events.js';
import { pages } from './frame.js';
import { externalLink } from './links.js';
import { groupedMenu } from './menu.js';
import { toYaml } from './yaml.js';
import { check, draw, healthy, same, text, visit } from './samples.js';

/** @type {(before: string, after: string) => string} */
const diff = (before, after) => diffLines(before, after).map((line) => line.sign + line.text).join('');
same(diff('a\nb\nc\nd\n', 'a\nx\nc\nd\ne'), ' a-b+x c d+e');
same([diff('', 'a'), diff('a\na', 'a'), diff('a\r\n', 'a\n')], ['+a', ' a-a', ' a']);
same(toYaml({ a: [{ b: '010', c: 'no' }, 'x: y', 'n:1'], d: {} }),
  'a:\n  - b: "010"\n    c: "no"\n  - "x: y"\n  - n:1\nd: {}\n');
same([axisTop(0, false), axisTop(130, false), axisTop(3000, true)], [2, 200, 4096]);

same(externalLink('https://shop.test/a').props.href, 'https://shop.test/a');
for (const url of ['mailto:anna', 'http://*.shop.test', 'http://anna@shop.test']) same(externalLink(url), url);

visit(['overview']);
const listed = [];
groupedMenu(pages(), ([name]) => listed.push(name));
same(listed.sort(), pages().map(([name]) => name).sort());

const events = ['machine-placed', 'unwell', 'unwell', 'node-down'].map((kind) => ({ kind, at_ms: 0 }));
same(notableEvents(events, 2).map((event) => event.kind), ['unwell', 'node-down']);

const line = { tenant: 'default', project: 'shop', kind: 'service', meter: 'machine', unit: 'hour' };
const lines = ['web', '=1+1,"x"'].map((name) => ({ ...line, name, quantity: 2, price_micros: 1e6, cost_micros: 2e6 }));
const report = { month: '2026-12', lines, prices: { currency: 'EUR' } };
same(projectTotals(report, (micros) => ` ${micros / 1e6} `).map((it) => text(it.kids[0])), ['shop 4 machine 4 hour']);
check(usageCsv(report).endsWith(`"shop","service","'=1+1,""x""","machine",2,"hour",1,2,"EUR"\r\n`), usageCsv(report));
const credited = usageCsv({ ...report, credits: [{ id: 'c1', tenant: 'default', credit_micros: 25e5, text: '=x' }] });
check(credited.endsWith(`"credit","'=x","c1",0,"",0,-2.5,"EUR"\r\n`), credited);

const versions = [{ number: 1, state: 'incomplete' }];
/** @type {(path: string, value: object) => void} */
function responses(path, value) {
  healthy(path, value);
  const secrets = { '/key:mode=400': 'db@1', '/other': 'db2@1' };
  if (path.includes('/secrets?')) value.items = [{ name: 'db', used_by: ['service web', 'machine one'] }];
  if (path.includes('/services?')) value.items = [{ name: 'web', spec: { machine: { secrets } } }];
  if (path.includes('/machines?')) value.items = [{ name: 'one', spec: { secrets } }];
  if (path.endsWith('/projects/shop')) value.versions = versions;
  if (path.includes('/versions/')) Object.assign(value, { text: `# ${path.at(-1)}`, variables: { TAG: '1' } });
}

visit(['do', 'secret-apply', 'db']);
check(text(draw(1, responses)).includes('Update 1 service and 1 machine'), 'the button counts the users');
same(S.form.request.body, { spec: { machine: { secrets: { '/key:mode=400': 'db' } } } });
same(S.form.described.followUps().map((it) => it.request[2]), [{ spec: { secrets: { '/key:mode=400': 'db' } } }]);

visit(['do', 'project-up', 'shop']);
draw(1, responses);
same([S.form.request.body.base, S.form.request.body.source], [1, { compose: '# 1', variables: { TAG: '1' } }]);
versions.push({ number: 2, state: 'incomplete' });
check(text(draw(1, responses)).includes('- # 1+ # 2'), 'the concurrent change is shown');
same(S.form.described.against({}, {}), 'the project changed while you were editing');
