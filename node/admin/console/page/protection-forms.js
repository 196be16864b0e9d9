// The forms of the Protection page.
import { S, bare, cli, get, items, linkedSites, showsAllTenants } from './state.js';
import { sentences, simple, warning } from './form.js';
import { KEY_FIELD, secretKey } from './backups.js';
import { unitPath } from './protection.js';
import { duration, quote, span, split, whole } from './words.js';

/** @type {(unit: string) => string[]} */
const pageOf = (unit) => ['protection', unit];
/** @type {(answer: {notes?: string[]}) => unknown} */
const saysNotes = ({ notes = [] }) => sentences(notes.length ? notes : 'Validation passed');
/** @type {(unit: string) => object | undefined} */
const standbyOf = (unit) => items('v1/unit-standbys')?.find((it) => it.tenant === S.tenant && it.unit === unit);

/** @type {(ms: number) => string} */
function durationText(ms) {
  const [unit, size] = Object.entries({ d: 864e5, h: 36e5, m: 6e4 }).find(([, it]) => ms % it === 0) ?? ['s', 1e3];
  return ms ? `${Math.round(ms / size)}${unit}` : 'none';
}
/** @type {(argv: string[]) => string} */
const scriptText = (argv) => (argv.length === 3 && argv[0] === '/bin/sh' && argv[1] === '-c' ? argv[2] : argv.map(quote).join(' '));

/**
 * @typedef {object} Rule A field of a declaration.
 * @property {string} id the field in the API; the flag has the same name without `_ms`
 * @property {string} label
 * @property {string} [help]
 * @property {string} [group] the group of rules that an empty value returns to the default
 * @property {string} [blank] the value of an empty field outside a group
 * @property {(text: string) => unknown} [parse]
 * @property {(value: any) => string} [show]
 */

/** @type {Rule[]} */
const RULES = [
  { id: 'copies', label: 'Copies', group: 'copies', parse: whole, help: 'Of each volume, on other nodes' },
  { id: 'replication', label: 'Replication', group: 'replication', help: 'One of: async, sync, strict' },
  { id: 'backup', label: 'Backup target', group: 'backup' },
  { id: 'standby_site', label: 'Standby site', group: 'standby' },
  { id: 'standby_every_ms', label: 'Sync interval', blank: '10s', parse: duration, show: durationText },
  { id: 'drill_every_ms', label: 'Drill interval', group: 'drill', show: durationText,
    parse: (text) => (text === 'none' ? 0 : duration(text)), help: 'For drills of the standby, such as 7d' },
  { id: 'drill_command', label: 'Drill command', blank: 'none', show: scriptText,
    parse: (text) => (text === 'none' ? [] : ['/bin/sh', '-c', text]), help: 'A shell command that must succeed in the clone' },
  { id: 'drill_service', label: 'Drill service', blank: 'none', parse: (text) => (text === 'none' ? '' : text) },
];

/** @param {string} unit */
function protectForm(unit) {
  const protection = get(unitPath(unit, 'protection'));
  if (!protection) return undefined;
  const choices = { backup: items('v1/backup-targets'), standby_site: linkedSites() };
  const field = (rule) => {
    const { id, show = String } = rule;
    const [own, effective] = [protection.declared[id], protection.effective[id]].map((it) => (it == null ? '' : show(it)));
    const names = choices[id] && `One of: ${[...choices[id].map((it) => it.name), 'none'].join(', ')}`;
    return { ...rule, now: own, help: [names ?? rule.help, !own && effective && `Default: ${effective}`].filter(Boolean).join('. ') };
  };
  return {
    title: `Protect ${unit}`,
    up: pageOf(unit),
    button: 'Save',
    intro: 'An empty field follows the default of the tenant or cluster.',
    fields: RULES.map(field),
    request(values, changed) {
      const inherited = changed.filter((rule) => rule.group && !values[rule.id]);
      const stated = changed.filter((rule) => !inherited.includes(rule));
      const body = Object.fromEntries(stated.map(({ id, blank, parse = String }) => [id, parse(values[id] || blank)]));
      return ['PATCH', unitPath(unit, 'protection'), { ...body, inherit: inherited.map((rule) => rule.group) }];
    },
    line: (values, changed) => cli('protect', 'set', unit,
      changed.map(({ id, blank = 'inherit' }) => [`--${id.replace(/_ms$/, '').replace('_', '-')}`, values[id] || blank])),
    says: saysNotes,
  };
}

/** @param {string} unit */
function drillForm(unit) {
  const sources = [['backup', 'The newest backup'], ['standby', 'The standby']];
  const source = S.form.values.source ?? (standbyOf(unit) ? 'standby' : 'backup');
  const isBackup = source === 'backup';
  return {
    title: `Drill ${unit}`,
    up: pageOf(unit),
    button: 'Start drill',
    intro: 'Starts a private clone without egress, domains, ports or schedules, checks it, and removes it.',
    fields: [
      { id: 'source', label: 'Source', list: sources, start: source },
      isBackup && { ...KEY_FIELD, help: 'The node uses the key for this drill and does not store it' },
      { id: 'command', label: 'Command', help: 'Optional. Runs in the healthy clone, and must exit with code 0' },
      { id: 'service', label: 'Service', help: 'Where the command runs, if the unit has several services' },
      { id: 'timeout', label: 'Timeout', start: '15m', needed: true },
    ].filter(Boolean),
    request: (values) => ['POST', unitPath(unit, 'drill'), {
      source,
      key: isBackup ? secretKey(values.key) : undefined,
      command: split(values.command),
      service: values.service || undefined,
      timeout_ms: duration(values.timeout),
    }],
    line: (values) => cli('protect', 'drill', unit, '--source', source, isBackup && ['--key', 'FILE'],
      !!values.service && ['--service', values.service], values.timeout !== '15m' && ['--timeout', values.timeout],
      !!values.command && ['--', split(values.command)]),
  };
}

/** @type {(unit: string, failback: boolean) => object} */
const moveForm = (unit, failback) => simple(`${failback ? 'Fail back' : 'Promote'} ${unit}`, pageOf(unit), 'member',
  ['POST', unitPath(unit, 'promote'), { failback }], cli('protect', failback ? 'failback' : 'promote', unit),
  { intro: 'The unit stops at its current site and starts at the other one. No write is lost.', says: saysNotes });

/** @type {(site: string) => string} */
const splitBrain = (site) => `If ${site} is only cut off, both sites run the workloads until they reconnect`;

/** @param {string} unit */
function forceForm(unit) {
  if (!items('v1/unit-standbys')) return undefined;
  const { site = 'the other site', age_ms: ageMs } = standbyOf(unit) ?? {};
  const loss = ageMs == null ? 'The age of the copy is unknown' : `The copy is ${span(ageMs)} old`;
  return simple(`Force promotion of ${unit}`, pageOf(unit), 'member',
    ['POST', unitPath(unit, 'promote'), { force: true }],
    cli('protect', 'promote', unit, '--force'), {
      intro: `Starts the unit here without stopping it at ${site}. Use this only if that site is lost.`,
      confirm: unit,
      says: (answer) => [warning(`${loss}. Later writes at ${site} will be missing`), warning(splitBrain(site)), saysNotes(answer)],
    });
}

/**
 * Acts on the selected tenant, or on all of them.
 * @type {(title: string, body: object, words: unknown[], more: object) => object}
 */
function allUnitsForm(title, body, words, more) {
  const tenant = showsAllTenants() ? undefined : S.tenant;
  const scope = tenant ? `tenant ${tenant} and its subtenants` : 'all tenants';
  return simple(title, ['protection'], 'member', ['POST', 'v1/unit-standbys/promote', { ...body, tenant }],
    bare(!!tenant && ['--tenant', tenant], 'protect', words), { says: saysNotes, ...more, intro: `${more.intro} Applies to ${scope}.` });
}

/** @type {Record<string, (name: string) => object | undefined>} */
export const forms = {
  'unit-protect': protectForm,
  'unit-backup': (unit) => simple(`Back up ${unit}`, pageOf(unit), 'admin', ['POST', unitPath(unit, 'backups')],
    cli('protect', 'backup', unit), { intro: 'Uses the backup target of the unit\'s protection.' }),
  'unit-drill': drillForm,
  'unit-promote': (unit) => moveForm(unit, false),
  'unit-failback': (unit) => moveForm(unit, true),
  'unit-force': forceForm,
  'units-promote': (site) => allUnitsForm(`Promote everything from ${site === 'local' ? 'this site' : site}`,
    { from_site: site }, ['promote', '--all', '--from-site', site], { intro: 'Each unit moves to its standby. No write is lost.' }),
  'units-force': (site) => allUnitsForm(`Force promotion of everything from ${site}`,
    { from_site: site, force: true }, ['promote', '--all', '--from-site', site, '--force'], {
      intro: `Starts each unit here from its last sync. Use this only if ${site} is lost.`,
      confirm: site,
      says: (answer) => [warning(`Writes at ${site} since the last sync will be missing`), warning(splitBrain(site)), saysNotes(answer)],
    }),
  'units-failback': () => allUnitsForm('Fail back everything', { failback: true }, ['failback', '--all'],
    { intro: 'Each promoted unit returns to the site where it was protected. No write is lost.' }),
};
