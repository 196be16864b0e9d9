// The Protection page, its forms, and the overview's Risks list.
import { S } from './state.js';
import { HOSTILE, all, check, draw, healthy, same, text, visit } from './samples.js';

const UNIT = 'project/shop';
const lost = { impact: 'lost', reason: HOSTILE };
const survival = {
  tenant: 'default', kind: 'project', name: 'shop', node: lost, site: lost, gaps: [], violations: [],
  deletion: { impact: 'manual', lost_writes_seconds: 121, reason: '' },
  backup_drill: { attempted_ms: 1, problem: 'exited' }, standby_drill: { attempted_ms: 4, succeeded_ms: 4 },
};
const standby = { tenant: 'default', unit: UNIT, site: 'fra', role: 'standby', promoted: false, age_ms: 7e3 };

/** @type {(path: string[], me?: object, values?: object) => object} */
function show(path, me, values) {
  visit(path, me);
  S.form = values && { values };
  return draw(0, (asked, value) => {
    healthy(asked, value);
    if (asked.includes('/units/') && asked.endsWith('/survival')) Object.assign(value, survival);
    else if (asked.includes('survival')) Object.assign(value, { items: [survival], total: 1, at_risk: 1 });
    if (asked.startsWith('v1/unit-standbys')) Object.assign(value, { items: [standby] });
    if (asked.endsWith('/protection')) Object.assign(value, { declared: { copies: 2 }, effective: { copies: 2 } });
  });
}
/** @type {(tree: object, wanted: string) => void} */
const expectText = (tree, wanted) => check(text(tree).includes(wanted), `no “${wanted}” in ${text(tree)}`);

for (const me of [undefined, { subject: 'member default/anna', role: 'member', tenant: 'default' }]) {
  expectText(show(['overview'], me), `Project shop would lose data after a node failure.${HOSTILE}`);
}

// A bound is rounded up, and a later success from another source does not hide a failed drill.
expectText(show(['protection']), 'manual recoveryup to 3 min of writesneverfailed');
const links = all(show(['protection', UNIT])).map((it) => /^#\/do\/([\w-]+)/.exec(it.props.href)?.[1]).filter(Boolean);
same(links, ['unit-protect', 'unit-backup', 'unit-drill', 'unit-promote', 'unit-force']);

const form = show(['do', 'unit-protect', UNIT], undefined, { copies: '', standby_site: 'ams', drill_every_ms: '1h' });
same(S.form.request.body, { standby_site: 'ams', drill_every_ms: 36e5, inherit: ['copies'] });
expectText(form, 'smartnode protect set project/shop --copies inherit --standby-site ams --drill-every 1h');

show(['do', 'unit-drill', UNIT], undefined, { source: 'backup', key: '# AGE-SECRET-KEY-1ABC', command: 'a "b c"' });
same(S.form.request.body, { source: 'backup', key: 'AGE-SECRET-KEY-1ABC', command: ['a', 'b c'], timeout_ms: 9e5 });

for (const [id, name] of [['unit-force', UNIT], ['units-force', 'fra']]) {
  expectText(show(['do', id, name]), `Type ${name} to confirm`);
  check(S.form.request.body.force, `${id} is not forced`);
}
