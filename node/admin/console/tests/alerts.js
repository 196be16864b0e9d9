// The overview and the Alerts page show the alerts of the API, and choose buttons by code.
import { title } from './frame.js';
import { all, check, draw, healthy, same, text, visit } from './samples.js';

/** @typedef {import('./state.js').Alert} Alert */

const OPERATOR = { subject: 'root@n1', role: 'operator' };
const TENANT = { subject: 'member default/anna', role: 'admin', tenant: 'default' };
const CRASHING = { kind: 'service', name: 'default/mailer', code: 'machines', severity: 'critical', reason: 'exited with code 1' };
const BUDGET = { kind: 'tenant', name: 'default/budget', code: 'budget', severity: 'warning', reason: 'spent 0.55 EUR' };

/**
 * @param {string} page
 * @param {{subject: string, role: string, tenant?: string}} caller
 * @param {Alert[]} items
 */
function render(page, caller, items) {
  visit([page], caller);
  return draw(0, (path, value) => {
    healthy(path, value);
    if (path === 'v1/status') Object.assign(value, { unwell: items, unwell_count: items.length });
    if (path === 'v1/alerts') Object.assign(value, { items, count: items.length });
  });
}

for (const caller of [OPERATOR, TENANT]) {
  for (const page of ['overview', 'alerts']) {
    check(text(render(page, caller, [])).includes('No active alerts'), `${page} has no all-clear`);
    const tree = render(page, caller, [CRASHING, BUDGET]), shown = text(tree);
    check(shown.includes(CRASHING.reason) && shown.includes(BUDGET.reason) && !shown.includes('No active alerts'), shown);
    const severities = all(tree).filter((it) => it.props.class?.startsWith('state '));
    same(severities.map((it) => [text(it), it.props.class.split(' ').at(-1)]), [['critical', 'bad'], ['warning', 'warn']]);
    check(title().startsWith('(2) '), title());
  }
}

for (const [caller, alert, label, path] of [
  [TENANT, BUDGET, 'View', 'tenants/default'],
  [TENANT, { ...CRASHING, next: 'smartnode service rollback mailer' }, 'View', 'services/mailer'],
  [TENANT, { ...CRASHING, code: 'update' }, 'Roll back…', 'do/service-rollback/mailer'],
  [TENANT, { ...CRASHING, code: 'update', key: 'a/b:c', can_acknowledge: true }, 'Acknowledge…', 'do/alert-acknowledge/a%2Fb%3Ac'],
  [TENANT, { ...CRASHING, code: 'misplaced' }, 'View', 'services/mailer'],
  [OPERATOR, { ...CRASHING, code: 'misplaced' }, 'Relocate…', 'do/node-relocate'],
]) {
  const [button] = all(render('overview', caller, [alert])).find((it) => it.props.class === 'do').kids;
  same([text(button), button.props.href], [label, `#/${path}?tenant=default`]);
}
