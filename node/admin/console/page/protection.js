// The Protection page: what each kind of failure would cost each project, app, service and machine.
import { S, T, cli, get, href, items, one, seesCluster, showsAllTenants } from './state.js';
import { h, acts, age, answer, command, empty, facts, find, mark, matches, missing, note } from './parts.js';
import { opens, page, section, state, table, worstFirst } from './parts.js';
import { capital, many, span } from './words.js';

/** @typedef {{impact: string, lost_writes_seconds?: number, resets_disk?: boolean, reason: string}} Cost */
/** @typedef {{succeeded_ms?: number, duration_ms?: number, attempted_ms: number, problem?: string}} Result */
/** @typedef {{tenant: string, kind: string, name: string, node: Cost, gaps: object[], violations: string[]}} Survival */

/** Each prediction simulates failovers. */
const PREDICTION_REFRESH_MS = 30e3;
const STANDBY_REFRESH_MS = 5e3;
const RISKS_MAX = 20;
const FAILURES = [['node', 'Node lost'], ['zone', 'Zone lost'], ['site', 'Site lost'], ['deletion', 'Deleted']];
const IMPACTS = new Map([
  ['no-downtime', ['ok', 'no downtime']], ['restart', ['ok', 'restarts']],
  ['manual', ['warn', 'manual recovery']], ['lost', ['bad', 'data lost']],
]);

/** @type {(unit: string, rest: string) => string} */
export const unitPath = (unit, rest) => one('units', unit, `/${rest}`);
/** @type {(unit: Survival) => string} */
const nameOf = (unit) => `${unit.kind}/${unit.name}`;
/** @type {(cost: Cost) => string[]} */
const impactOf = (cost) => IMPACTS.get(cost.impact) ?? ['unknown', cost.impact];
/** @type {(unit: Survival, label?: string) => object} */
const unitLink = (unit, label = nameOf(unit)) => h('a', { href: href(['protection', nameOf(unit)], unit.tenant) }, label);

/** @param {Cost} cost */
function lostWrites({ impact, lost_writes_seconds: seconds, resets_disk: resetsDisk }) {
  if (seconds == null) return impact !== 'lost' && 'no limit on lost writes';
  const losses = [seconds > 0 && `up to ${exactSpan(seconds)} of writes`, resetsDisk && 'files outside volumes'];
  return losses.filter(Boolean).join(', and ') || false;
}

/**
 * A bound must not be rounded down.
 * @param {number} seconds
 */
function exactSpan(seconds) {
  const [size, unit] = [[86400, 'd'], [3600, 'h'], [60, 'min']].find(([it]) => seconds >= 2 * it) ?? [1, 's'];
  return `${Math.ceil(seconds / size)} ${unit}`;
}

/** @param {Cost} [cost] */
function costCell(cost) {
  if (!cost) return note('no zones');
  return h('div', { title: cost.reason }, state(...impactOf(cost)), lostWrites(cost) && h('p.note', lostWrites(cost)));
}

/** @type {(result: Result | undefined, verb: string) => object} */
function resultCell(result, verb) {
  if (!result) return note('never');
  return result.problem
    ? state('bad', 'failed ', age(result.attempted_ms, ' ago'))
    : state('ok', `${verb} `, age(result.succeeded_ms, ' ago'));
}

/** @type {(result: Result | undefined, verb: string) => unknown[]} */
const resultDetails = (result, verb) => [resultCell(result, verb), result?.problem
  ? h('p.soft', result.problem, result.succeeded_ms > 0 && ['. Last success ', age(result.succeeded_ms, ' ago')])
  : result?.duration_ms > 0 && note(` took ${span(result.duration_ms)}`)];

/** @type {(unit: Survival) => Result | undefined} */
const lastDrill = (unit) => [unit.backup_drill, unit.standby_drill].filter(Boolean)
  .sort((a, b) => !!b.problem - !!a.problem || b.attempted_ms - a.attempted_ms)[0];

/** The rows of the overview's Risks list: the units that do not recover from the loss of one node by themselves. */
export function unitRisks() {
  const report = get(`${seesCluster() ? 'v1/survival' : T('survival')}?at_risk=true&limit=${RISKS_MAX}`, PREDICTION_REFRESH_MS);
  const rows = (report?.items ?? []).map((unit) => {
    const name = unit.tenant === S.tenant ? nameOf(unit) : `${nameOf(unit)} of tenant ${unit.tenant}`;
    const effect = unit.node.impact === 'lost' ? 'lose data' : 'need manual recovery';
    const title = `${capital(name.replace('/', ' '))} would ${effect} after a node failure.`;
    return h('li', mark('warn'), h('p', unitLink(unit, title), h('span.soft', unit.node.reason)));
  });
  const more = (report?.at_risk ?? 0) - rows.length;
  return more > 0 ? [...rows, h('li', h('a', { href: href(['protection']) }, `${many(more, 'more unit')} at risk`))] : rows;
}

/** Moves everything that two sites share, one row for each other site. */
function sitesSection() {
  const standbys = (items('v1/unit-standbys', STANDBY_REFRESH_MS) ?? [])
    .filter((it) => showsAllTenants() || it.tenant === S.tenant);
  const row = (site) => {
    const [here, there] = ['primary', 'standby'].map((role) => standbys.filter((it) => it.site === site && it.role === role));
    return [site, String(here.length), String(there.length), there.length > 0 && acts(
      opens(`Promote all from ${site}`, 'member', ['units-promote', site]),
      opens('Force', 'member', ['units-force', site]),
    )];
  };
  const buttons = acts(
    standbys.some((it) => it.role === 'primary') && opens('Promote all to other sites', 'member', ['units-promote', 'local']),
    standbys.some((it) => it.promoted) && opens('Fail back all', 'member', ['units-failback']),
  );
  const sites = [...new Set(standbys.map((it) => it.site))];
  return sites.length > 0
    && section('Standby sites', buttons, table('Standby sites', ['Site', '#Running here', '#Running there', ''], sites, row));
}

/** The role of a unit that does not run at this site. @param {{gaps: {code: string}[]}} unit */
const idleRole = (unit) => (unit.gaps.some((gap) => gap.code === 'unconfirmed') ? 'unconfirmed' : 'standby');

function listPage() {
  const path = showsAllTenants() ? 'v1/survival' : T('survival');
  const report = get(path, PREDICTION_REFRESH_MS);
  if (!report) return page('Protection', {}, missing(path), sitesSection());
  if (!report.items.length) {
    return page('Protection', {}, empty('Nothing to protect', 'Projects, apps, services and machines appear here.'));
  }
  const hasZones = report.items.some((unit) => unit.zone);
  const hasTenants = report.items.some((unit) => unit.tenant !== S.tenant);
  const heads = ['Unit', hasTenants && 'Tenant', ...FAILURES.map(([key, head]) => (key !== 'zone' || hasZones) && head),
    'Last backup', 'Last drill', '#Gaps'];
  const row = (unit) => [
    [unitLink(unit), unit.violations.length > 0 && h('p', state('bad', 'not as declared'))],
    unit.tenant, ...FAILURES.map(([key]) => (unit.is_standby ? note(idleRole(unit)) : costCell(unit[key]))),
    resultCell(unit.backup, 'saved'), resultCell(lastDrill(unit), 'passed'), String(unit.gaps.length),
  ];
  const found = report.items.filter((unit) => matches(`${unit.tenant} ${nameOf(unit)}`));
  const sorted = worstFirst(found, (unit) => (unit.violations.length ? ['bad'] : impactOf(unit.node)));
  return page('Protection', { sub: `${report.at_risk} of ${many(report.total, 'unit')} at risk if one node is lost.` },
    (report.items.length > 10 || S.find) && h('div.line.tools', { key: 'tools' }, find('Filter by name')),
    h('section', { key: 'list' }, table('Protection', heads, sorted, row), command(cli('protect', 'status'))),
    sitesSection());
}

/** @param {{failure: string, impact: string, subject: string, reason: string, command: string}} gap */
function gapRow(gap) {
  const failure = new Map(FAILURES).get(gap.failure) ?? gap.failure;
  // The commands of another site lack --site, so they get no copy button.
  const line = S.site ? h('div.command', h('code', gap.command)) : command(gap.command);
  return h('li', mark(impactOf(gap)[0]), h('div', h('h2', failure, ': ', gap.subject), h('p.soft', gap.reason), line));
}

/** @type {(name: string, standby?: {role: string, promoted: boolean}) => unknown[]} */
const unitButtons = (name, standby) => [
  opens('Change protection', 'member', ['unit-protect', name]),
  opens('Back up now', 'admin', ['unit-backup', name]),
  opens('Drill', 'member', ['unit-drill', name]),
  standby && opens(standby.promoted ? 'Fail back' : 'Promote', 'member', [standby.promoted ? 'unit-failback' : 'unit-promote', name]),
  standby?.role === 'standby' && opens('Force promotion', 'member', ['unit-force', name]),
];

/** @param {{role: string, site: string, age_ms?: number, problem?: string}} standby */
const standbyDetails = (standby) => [
  standby.role === 'standby' ? ['at this site; the primary is at ', standby.site] : ['at site ', standby.site],
  standby.age_ms == null ? note(' (no complete copy)') : note(` (${span(standby.age_ms)} old)`),
  standby.problem && h('p.soft', standby.problem),
];

/** @param {string} name `KIND/NAME` */
function unitPage(name) {
  const unit = get(unitPath(name, 'survival'), PREDICTION_REFRESH_MS);
  const standby = items('v1/unit-standbys', STANDBY_REFRESH_MS)?.find((it) => it.tenant === S.tenant && it.unit === name);
  const head = { up: ['protection'], acts: (unit || standby) && unitButtons(name, standby) };
  if (!unit) return page(name, head, missing(unitPath(name, 'survival')));
  const costs = FAILURES.filter(([key]) => unit[key]).map(([key, label]) => [label, costCell(unit[key]), unit[key].reason]);
  return page(name, head,
    h('div', { key: 'violations' }, unit.violations.map((text) => answer('bad', text))),
    h('section', { key: 'costs' }, unit.is_standby
      ? h('p', `${capital(unit.node.reason)}.`)
      : table('Cost of failures', ['Failure', 'Cost', '~Reason'], costs),
      command(cli('protect', 'status', name))),
    section('Backups and drills', null, facts([
      ['Last backup', resultDetails(unit.backup, 'saved')],
      ['Backup drill', resultDetails(unit.backup_drill, 'passed')],
      standby && ['Standby', standbyDetails(standby)],
      ['Standby drill', resultDetails(unit.standby_drill, 'passed')],
    ])),
    section('Gaps', null, unit.gaps.length ? h('ul.box.troubles', unit.gaps.map(gapRow)) : h('p.soft', 'None found.')));
}

/** @param {string} [name] */
export const protectionPage = (name) => (name ? unitPage(name) : listPage());
