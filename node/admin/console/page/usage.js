// What tenants have used in a month and what it costs, as a page that can be printed; and their budgets.
import { S, T, bare, cli, get, href, io, showsAllTenants } from './state.js';
import { h, action, answer, command, meter, missing, opens, page, section, table } from './parts.js';
import { simple } from './form.js';
import { Mistake } from './words.js';
import { creditsAndGaps, projectTotals, usageCsv } from './bill.js';

const monthAt = (back, d = new Date(S.now)) => new Date(Date.UTC(d.getUTCFullYear(), d.getUTCMonth() - back)).toISOString().slice(0, 7);

function micros(text) {
  if (!/^\d{1,9}(\.\d{1,2})?$/.test(text)) throw new Mistake(`Invalid amount “${text}”: expected a number such as 50 or 12.50`);
  return Math.round(text * 100) * 1e4;
}

export function usage(asked) {
  const months = Array.from({ length: 14 }, (_, back) => monthAt(back)), month = months.includes(asked) ? asked : months[0];
  const isAll = showsAllTenants(), filter = isAll ? '' : `&tenant=${encodeURIComponent(S.tenant)}`;
  const path = `v1/usage?month=${month}${filter}`, report = get(path, 30e3), budget = report?.budgets.find((b) => b.tenant === S.tenant);
  const money = (amount) => `${(amount / 1e6).toFixed(2)} ${report.prices?.currency || ''}`, priced = !!report?.prices;
  return page(`Usage for ${isAll ? 'all tenants' : S.tenant} in ${month}`, { sub: 'Includes subtenants. Months are in UTC.',
    acts: [h('select', { 'aria-label': 'Month', onchange: (e) => io.go(href(['usage', e.target.value])) }, months.map((it) => h('option', { value: it, selected: it === month }, it))),
      report && action('Download CSV', '', () => io.saveText(usageCsv(report), `usage-${month}.csv`)),
      action('Print', '', () => io.print()), budget && opens('Delete budget', 'admin', ['budget-delete']), opens('Set budget', 'admin', ['budget-set'])] },
  !report ? missing(path) : [report.partial && answer('unknown', 'A node is not responding, so its recent usage may be missing.'
    + (report.provisional_since_ms ? ` Usage since ${new Date(report.provisional_since_ms).toLocaleString()} is provisional.` : '')),
    report.missing_hours > 0 && answer('warn', 'The cluster was restored from a backup. ' + (report.gaps?.some((gap) => gap.cause === 'node-lost')
      ? 'See the gaps for the usage that is not billed.' : `Up to ${report.missing_hours} h of usage may be missing.`)),
    section(priced ? `Total: ${money(report.cost_micros - (report.credit_micros ?? 0))}` : 'No prices configured', null, !report.lines.length && h('p.soft', 'No usage recorded.'),
      projectTotals(report, money), command(bare(!isAll && ['--tenant', S.tenant], 'usage', '--month', month, '-o', 'csv'))),
    ...creditsAndGaps(report, money),
    report.budgets.length > 0 && section('Budgets', null, table('Budgets', ['Tenant', '#Budget', '#Spent', 'Used', 'When exceeded'], report.budgets,
      (b) => [b.tenant, money(b.budget_micros), money(b.cost_micros), b.budget_micros > 0 && meter('', b.cost_micros, b.budget_micros), b.stop ? 'stop machines' : 'alert only']))]);
}

export const forms = {
  'budget-set': () => ({ title: `Budget for ${S.tenant}`, up: ['usage'], role: 'admin', button: 'Save', intro: 'Alerts fire at 80 % and 100 % of the budget.',
    fields: [{ id: 'amount', label: 'Monthly budget', needed: true, help: 'In the currency of the price list' }, { id: 'stop', label: 'Stop machines when the budget is exceeded', check: true }],
    request: (v) => ['PUT', T('budget'), { budget_micros: micros(v.amount), stop: !!v.stop }], line: (v) => cli('budget', 'set', v.amount, !!v.stop && '--stop') }),
  'budget-delete': () => simple(`Delete budget for ${S.tenant}`, ['usage'], 'admin', ['DELETE', T('budget')], cli('budget', 'delete')),
};
