// A volume's backups. An operator chooses the target; the tenant creates and restores backups in it.
import { cli, get, items, may, one } from './state.js';
import { h, acts, command, missing, note, opens, section, table } from './parts.js';
import { sentences, simple, warning } from './form.js';
import { changedPeriods, periodFields, periodFlags, retentionText } from './volume-settings.js';
import { bytes, date, duration, many, named, span, whole } from './words.js';

/** @type {(name: string, rest?: string) => string} */
const backupsPath = (name, rest = '') => one('volumes', name, `/backups${rest}`);

export const KEY_FIELD = { id: 'key', label: 'Backup key', needed: true, secret: true };

/**
 * Extracts the key from a pasted key file, whose line ends a password field drops.
 * @type {(text: string) => string}
 */
export const secretKey = (text) => /AGE-SECRET-KEY-1[A-Z0-9]+/.exec(text)?.[0] ?? text;

/** @param {string} name */
function backupTable(name) {
  const backups = items(backupsPath(name), 60e3);
  if (!backups) return missing(backupsPath(name));
  if (!backups.length) return h('p.soft', 'No backups yet.');
  return table('Backups', ['~Created', '#Size', ''], [...backups].reverse(), (backup) => [
    [date(backup.created_ms), backup.volumes > 1 && note(` group of ${backup.volumes}`)],
    bytes(backup.size_bytes),
    acts(opens('Restore', 'member', ['backup-restore', name, backup.id])),
  ]);
}

/** @param {{name: string, backup_group?: boolean, backups?: {to: string, every_ms: number, paused?: boolean}}} volume */
export function backupSection({ name, backups: schedule, backup_group: isGroup }) {
  const buttons = acts(
    may('operator') && schedule?.paused && opens('Resume', 'operator', ['backup-resume', name]),
    may('operator') && schedule && opens('Disable', 'operator', ['backup-disable', name]),
    may('operator') && opens('Schedule', 'operator', ['backup-schedule', name]),
    schedule && opens('Back up now', 'admin', ['backup-create', name]),
  );
  if (!schedule) {
    return section('Backups', buttons, h('p.soft', 'No backups are scheduled. An operator must choose a target.'));
  }
  const scope = isGroup ? ', with all volumes of its placement group' : '';
  return section('Backups', buttons,
    h('p.soft', schedule.paused
      ? `Backups to ${schedule.to} are paused since the cluster was restored.`
      : `Backed up to ${schedule.to} every ${span(schedule.every_ms)}${scope}, keeping ${retentionText(schedule)}.`),
    backupTable(name),
    command(cli('volume', 'list-backups', name)));
}

/** @param {string} name */
function scheduleForm(name) {
  const volume = get(one('volumes', name));
  const current = volume?.backups;
  const target = (values) => ({
    to: values.to,
    endpoint: values.endpoint || (current && ''),
    region: values.region || (current && ''),
    access_key: values.access || undefined,
    secret_key: values.secret || undefined,
    recipient: '',
    write_key: secretKey(values.key),
  });
  const changesTarget = (values) => !current || ['key', 'access', 'secret'].some((id) => values[id])
    || ['to', 'endpoint', 'region'].some((id) => (values[id] || '') !== (current[id] ?? ''));
  const script = (id) => (current?.[id] ?? []).join(' ').replace(/^\/bin\/sh -c /, '').replace(/\n/g, ' ').trim();
  const hook = (id, text) => {
    if ((text || '') === script(id)) return undefined;
    return text ? ['/bin/sh', '-c', text] : [];
  };
  const interval = current && current.every_ms !== 864e5 ? `${Math.round(current.every_ms / 6e4)}m` : '1d';
  return volume && {
    title: `Schedule backups of ${name}`,
    up: ['volumes', name],
    role: 'operator',
    button: 'Save',
    intro: current && 'The backup key is needed only to change the target or its credentials.',
    fields: [
      { id: 'to', label: 'Target', needed: true, start: current?.to, help: 's3://BUCKET/PREFIX or a shared directory' },
      { ...KEY_FIELD, needed: !current,
        help: 'No node stores it. To create one, run: smartnode volume backups key FILE' },
      { id: 'every', label: 'Interval', needed: true, start: interval },
      { id: 'keep', label: 'Backups to keep', needed: true, start: String(current?.keep ?? 7) },
      ...periodFields(current),
      { id: 'group', label: 'Whole placement group', check: true, start: volume.backup_group },
      { id: 'endpoint', label: 'S3 endpoint', start: current?.endpoint, help: 'Leave empty for AWS' },
      { id: 'region', label: 'S3 region', start: current?.region },
      { id: 'access', label: 'S3 access key ID' },
      { id: 'secret', label: 'S3 secret access key', secret: true },
      { id: 'before', label: 'Command before each backup', start: script('before') },
      { id: 'after', label: 'Command after each backup', start: script('after') },
    ],
    request: (values) => [current ? 'PATCH' : 'POST', one('volumes', name, '/schedule'), {
      place: changesTarget(values) ? target(values) : undefined,
      every_ms: current && values.every === interval ? undefined : duration(values.every),
      keep: whole(values.keep),
      ...changedPeriods(values, current),
      group: !!values.group,
      before: hook('before', values.before),
      after: hook('after', values.after),
    }],
    line: (values) => cli('volume', 'backup', name, '--key', 'FILE', !!values.group && '--group',
      !!current && '--replace', periodFlags(changedPeriods(values)),
      ['to', 'every', 'keep', 'endpoint', 'region', 'before', 'after']
        .filter((id) => values[id]).map((id) => [`--${id}`, values[id]])),
  };
}

/** @type {(name: string, id: string) => object | undefined} */
function restoreForm(name, id) {
  const backups = items(backupsPath(name));
  const backup = backups?.find((it) => it.id === id);
  return backups && {
    title: `Restore ${name}`,
    up: ['volumes', name],
    intro: backup && `Backup of ${many(backup.volumes, 'volume')} from ${date(backup.created_ms)}.`,
    confirm: name,
    button: (values) => (values.to ? `Restore as ${values.to}` : 'Restore in place'),
    after: (values) => ['volumes', values.to || name],
    fields: [
      { ...KEY_FIELD, help: 'The node uses the key for this restore and does not store it' },
      { id: 'to', label: 'New volume name', help: 'Leave empty to restore in place, after stopping its machines' },
    ],
    request: (values) => ['POST', backupsPath(name, '/restore'),
      { backup: id, key: secretKey(values.key), to: values.to ? named(values.to) : undefined }],
    line: (values) => cli('volume', 'restore-backup', name, id, '--key', 'FILE', !!values.to && ['--to', values.to]),
    says: ({ notes: volumes = [] }, values) => (values.to
      ? sentences(...volumes.map((volume) => `Create volume ${volume}`))
      : warning(`The current data of ${volumes.join(', ')} is replaced, and retained for seven days`)),
  };
}

/** @type {Record<string, (name: string, id: string) => object | undefined>} */
export const forms = {
  'backup-schedule': scheduleForm,
  'backup-restore': restoreForm,
  'backup-create': (name) => simple(`Back up ${name}`, ['volumes', name], 'admin',
    ['POST', backupsPath(name)], cli('volume', 'backup', name),
    { intro: 'Uses the settings of the schedule. At its limit, the oldest backup is deleted.' }),
  'backup-resume': (name) => simple(`Resume backups of ${name}`, ['volumes', name], 'operator',
    ['PATCH', one('volumes', name, '/schedule'), { resume: true }], cli('volume', 'backup', name, '--resume'),
    { intro: 'Leave the backups paused if this cluster is a drill.' }),
  'backup-disable': (name) => simple(`Disable backups of ${name}`, ['volumes', name], 'operator',
    ['POST', one('volumes', name, '/schedule'), {}], cli('volume', 'backup', name, '--every', 'never'),
    { intro: 'Existing backups stay in the target.' }),
};
