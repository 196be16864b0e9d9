// Usage summed by project, and its CSV export.
import { S } from './state.js';
import { h, note, section, table } from './parts.js';

/**
 * @typedef {{tenant: string, project?: string, kind: string, name: string, meter: string,
 *   quantity: number, unit: string, price_micros: number, cost_micros: number}} UsageLine
 * @typedef {{id: string, tenant: string, credit_micros: number, text: string}} Credit
 * @typedef {{tenant: string, start_ms: number, end_ms: number, cause: string}} Gap
 * @typedef {{month: string, lines: UsageLine[], credits?: Credit[], gaps?: Gap[],
 *   prices?: {currency: string}}} Report
 */

const GAP_CAUSES = {
  'node-lost': 'A node failed',
  superseded: 'A disconnected machine was replaced',
  pending: 'Not reported yet',
};
const TABLE_ROWS = 100;
const CSV_COLUMNS = 'month,tenant,project,kind,name,meter,quantity,unit,price,cost,currency';

/** @type {(lines: UsageLine[], field: 'quantity' | 'cost_micros') => number} */
const sum = (lines, field) => lines.reduce((total, line) => total + line[field], 0);

/**
 * Groups lines, the most expensive group first.
 * @type {(lines: UsageLine[], keyOf: (line: UsageLine) => string) => [string, UsageLine[]][]}
 */
function grouped(lines, keyOf) {
  const groups = new Map(lines.map((line) => [keyOf(line), []]));
  for (const line of lines) groups.get(keyOf(line)).push(line);
  return [...groups].sort((a, b) => sum(b[1], 'cost_micros') - sum(a[1], 'cost_micros'));
}

/** @type {(lines: UsageLine[]) => string} */
function quantities(lines) {
  const describe = ([meter, same]) => `${meter} ${+sum(same, 'quantity').toPrecision(3)} ${same[0].unit}`;
  const notable = ([, same]) => sum(same, 'quantity') >= 0.001 || sum(same, 'cost_micros') >= 5000;
  return grouped(lines, (line) => line.meter).filter(notable).map(describe).join(', ') || 'negligible';
}

/** @type {(report: Report, money: (micros: number) => string) => unknown} */
export function projectTotals(report, money) {
  const cost = (lines) => !!report.prices && money(sum(lines, 'cost_micros'));
  const title = (line) => `${line.tenant === S.tenant ? '' : `${line.tenant} / `}${line.project ?? 'No project'}`;
  const heads = ['~Resource', !!report.prices && '#Cost', '~Usage'];
  const row = ([name, lines]) => [name, cost(lines), note(quantities(lines))];
  return grouped(report.lines, title).map(([project, lines]) => {
    const resources = grouped(lines, (line) => `${line.kind} ${line.name}`);
    const tables = [];
    while (resources.length) tables.push(table(project, heads, resources.splice(0, TABLE_ROWS), row));
    return h('details.bill', { key: project },
      h('summary', h('strong', project), h('strong.total', cost(lines)), h('p.note', quantities(lines))),
      tables);
  });
}

/** @type {(ms: number) => string} */
const instant = (ms) => `${new Date(ms).toISOString().slice(0, 19)}Z`;

/** @type {(report: Report, money: (micros: number) => string) => unknown} */
export function creditsAndGaps({ credits = [], gaps = [] }, money) {
  const credit = (it) => [it.tenant, money(-it.credit_micros), it.text, it.id];
  const gap = (it) => [it.tenant, instant(it.start_ms), instant(it.end_ms + 999), GAP_CAUSES[it.cause] ?? it.cause];
  const part = (title, heads, list, row) => list.length > 0 && section(title, null, table(title, heads, list, row));
  return [
    part('Credits', ['Tenant', '#Amount', '~Reason', 'ID'], credits, credit),
    part('Unbilled periods', ['Tenant', 'From', 'To', '~Cause'], gaps, gap),
  ];
}

/**
 * Quotes text, and keeps a spreadsheet from reading it as a formula.
 * @param {string | number} value
 */
function csvCell(value) {
  if (typeof value === 'number') return String(value);
  const text = /^[\s=+@-]/.test(value) ? `'${value}` : value;
  return `"${text.replaceAll('"', '""')}"`;
}

/** @param {Report} report */
export function usageCsv({ month, lines, prices, credits = [], gaps = [] }) {
  const row = (line) => [
    month, line.tenant, line.project ?? '', line.kind, line.name, line.meter, line.quantity, line.unit,
    line.price_micros / 1e6, line.cost_micros / 1e6, prices?.currency ?? '',
  ];
  const other = (tenant, kind, name, meter, cost) => (
    { tenant, kind, name, meter, quantity: 0, unit: '', price_micros: 0, cost_micros: cost });
  const all = [
    ...lines,
    ...credits.map((it) => other(it.tenant, 'credit', it.text, it.id, -it.credit_micros)),
    ...gaps.map((it) => other(it.tenant, 'gap', `${instant(it.start_ms)}/${instant(it.end_ms + 999)}`, it.cause, 0)),
  ];
  return [CSV_COLUMNS, ...all.map((line) => row(line).map(csvCell).join()), ''].join('\r\n');
}
