// A volume's settings and snapshot schedule, and the long work on its primary.
import { cli, get, one, seesCluster } from './state.js';
import { h, age, answer, command, facts, note, progress, section } from './parts.js';
import { simple } from './form.js';
import { bytes, capital, duration, exact, size, span, transferred, whole } from './words.js';

/** @typedef {{keep: number, keep_hourly?: number, keep_daily?: number, keep_weekly?: number}} Retention */
/** @typedef {{done_bytes: number, total_bytes: number, bytes_per_sec?: number, left_ms?: number}} ByteProgress */
/** @typedef {{replication?: string, active_replication?: string, flush_latency_us?: number}} Modes */

const TASKS = {
  fill: 'receiving data',
  move: 'moving',
  copy: 'copying',
  standby: 'syncing standby',
  backup: 'backing up',
  verification: 'verifying',
};
const PERIODS = [['keep_hourly', 'hourly', 'hours'], ['keep_daily', 'daily', 'days'], ['keep_weekly', 'weekly', 'weeks']];
const TIME_UNITS = [['d', 864e5], ['h', 36e5], ['m', 6e4], ['s', 1e3]];

/** @type {(task: {kind: string}) => string} */
export const taskName = (task) => TASKS[task.kind] ?? task.kind;

/** @param {{name: string, copies_wanted: number, write_limit?: {node: string, bytes_per_sec: number}}} volume */
export function writeLimitNotice({ name, copies_wanted: copies, write_limit: limit }) {
  if (!limit) return null;
  const copy = seesCluster() ? `the copy on ${limit.node}` : 'the copy';
  return [
    answer('warn', `Writes are limited to ${bytes(limit.bytes_per_sec)}/s so that ${copy} stays within the maximum loss. `,
      'To let it fall behind instead, turn the throttle off.'),
    command(cli('volume', 'copies', name, copies, '--throttle', 'off')),
  ];
}

/** @type {(volume: Modes) => boolean} */
export const isSynchronous = (volume) => (volume.active_replication ?? volume.replication ?? 'async') !== 'async';

export const replicationField = {
  id: 'replication',
  label: 'Replication',
  list: [['async', 'Asynchronous'], ['sync', 'Synchronous'], ['strict', 'Synchronous, strict']],
  help: 'Synchronous replication (experimental) needs a copy, and updates it before each flush returns. '
    + 'Strict also blocks writes while no copy is in sync. Applies to the whole placement group',
};

/** @param {Modes & {machines: string[]}} volume */
export function pendingModeNotice({ replication = 'async', active_replication: active, machines }) {
  if (!active || machines.length === 0) return null;
  const isShared = machines.length > 1;
  const condition = isShared ? 'all its machines have stopped' : 'its machine restarts';
  return [
    answer('warn', `This volume will switch from ${active} to ${replication} replication when ${condition}.`),
    command(isShared
      ? `${cli('machine', 'stop', machines, '--wait')} && ${cli('machine', 'start', machines)}`
      : cli('machine', 'restart', machines)),
  ];
}

/** @param {{tasks?: {kind: string, node?: string, progress: ByteProgress}[]}} volume */
export function taskSection({ tasks = [] }) {
  return tasks.length > 0 && section('In progress', null, tasks.map((task) => {
    const title = `${capital(taskName(task))}${task.node && seesCluster() ? ` to ${task.node}` : ''}`;
    return h('div.node', h('strong', title), progress(task.progress.done_bytes / (task.progress.total_bytes || 1), title),
      note(transferred(task.progress)));
  }));
}

/** @type {(copy: {scrubbed_ms?: number}) => unknown} */
export const scrubAge = ({ scrubbed_ms: at }) => at != null && (at ? [', scrubbed ', age(at, ' ago')] : ', never scrubbed');

/** @param {Retention} retention */
export function retentionText(retention) {
  const periods = PERIODS.filter(([id]) => retention[id] > 0).map(([id, word]) => `${retention[id]} ${word}`);
  return [retention.keep > 0 && `the last ${retention.keep}`, ...periods].filter(Boolean).join(', ');
}

/** @param {Retention} [current] */
export const periodFields = (current) => PERIODS.map(([id, word, unit]) => ({
  id,
  label: `${capital(word)} to keep`,
  start: current?.[id] ? String(current[id]) : '',
  help: `Also keep the newest of each of this many ${unit}`,
}));

/**
 * The counts that differ from `current`.
 * @param {Record<string, string>} values
 * @param {Retention} [current]
 * @returns {Record<string, number>}
 */
export const changedPeriods = (values, current) => Object.fromEntries(PERIODS
  .map(([id]) => [id, whole(values[id] || '0')])
  .filter(([id, count]) => count !== (current?.[id] ?? 0)));

/** @type {(counts: Record<string, number>) => unknown[]} */
export const periodFlags = (counts) => Object.entries(counts).map(([id, count]) => [`--${id.replace('_', '-')}`, count]);

/** @param {Modes & {verify?: string, throttle?: boolean, grow_to_bytes?: number, snapshot_schedule?: Retention}} volume */
export function settingsSection(volume) {
  const { grow_to_bytes: limit, snapshot_schedule: schedule, replication = 'async', active_replication: active } = volume;
  const { verify, throttle } = isSynchronous(volume) ? {} : volume;
  const latency = replication !== 'async' && volume.flush_latency_us;
  const scope = schedule?.group ? ', with its placement group' : '';
  return section('Settings', null, facts([
    ['Replication', active ? `${active}, ${replication} pending` : replication],
    ['Added commit latency', latency ? `${(latency / 1000).toFixed(1)} ms` : null],
    ['Verification', verify && (verify === 'first' ? 'before machines start' : 'while machines run')],
    ['Throttle', throttle == null ? null : (throttle ? 'on' : 'off')],
    ['Automatic growth', limit ? `up to ${bytes(limit)}` : 'off'],
    ['Snapshots', schedule ? `every ${span(schedule.every_ms)}, keeping ${retentionText(schedule)}${scope}` : 'not scheduled'],
  ]));
}

/** @param {string} name */
function settingsForm(name) {
  const volume = get(one('volumes', name), 2e3);
  if (!volume) return undefined;
  const copies = (...flags) => cli('volume', 'copies', name, volume.copies_wanted, flags);
  const asyncFields = [{
    id: 'verify',
    label: 'Verification',
    now: volume.verify ?? 'background',
    list: [['background', 'While machines run'], ['first', 'Before machines start']],
    help: 'When a new primary checks its data. Checking first delays a failover until all data has been read',
    put: (verify) => ({ verify }),
    line: (value) => copies('--verify', value),
  }, {
    id: 'throttle',
    label: 'Throttle',
    now: volume.throttle === false ? 'off' : 'on',
    list: [['on', 'On'], ['off', 'Off']],
    help: 'Slows writes if a reachable copy would otherwise exceed the maximum loss',
    put: (value) => ({ throttle: value === 'on' }),
    line: (value) => copies('--throttle', value),
  }];
  const fields = [{
    ...replicationField,
    now: volume.replication ?? 'async',
    put: (replication) => ({ replication }),
    line: (value) => copies('--replication', value),
  }, ...isSynchronous(volume) ? [] : asyncFields, {
    id: 'grow',
    label: 'Grow automatically up to',
    now: volume.grow_to_bytes ? exact(volume.grow_to_bytes) : '',
    help: 'The volume grows when it is 80 % full. Leave empty for a fixed size',
    put: (value) => ({ grow_to_bytes: value ? size(value) : 0 }),
    line: (value) => cli('volume', 'grow', name, '--grow-to', value ? exact(size(value)) : 'none'),
  }];
  return {
    title: `Settings of ${name}`,
    up: ['volumes', name],
    revision: volume.revision,
    button: 'Save',
    fields,
    request: (values, changed) => ['PATCH', one('volumes', name),
      Object.assign({}, ...changed.map((field) => field.put(values[field.id])))],
    line: (values, changed) => changed.map((field) => field.line(values[field.id])).join(' && '),
  };
}

/** @param {number} ms */
function intervalText(ms) {
  const [unit, length] = TIME_UNITS.find(([, each]) => ms % each === 0) ?? ['s', 1e3];
  return `${Math.round(ms / length)}${unit}`;
}

/** @param {string} name */
function scheduleForm(name) {
  const volume = get(one('volumes', name));
  const current = volume?.snapshot_schedule;
  return volume && {
    title: `Schedule snapshots of ${name}`,
    up: ['volumes', name],
    button: 'Save',
    intro: 'Expired snapshots are deleted permanently. Those that you created yourself never expire.',
    fields: [
      { id: 'every', label: 'Interval', needed: true, start: current ? intervalText(current.every_ms) : '1h' },
      { id: 'keep', label: 'Newest to keep', needed: true, start: String(current?.keep ?? 7) },
      ...periodFields(current),
      { id: 'group', label: 'Whole placement group', check: true, start: current?.group },
    ],
    request: (values) => ['PATCH', one('volumes', name), {
      snapshot_schedule: {
        every_ms: duration(values.every),
        keep: whole(values.keep),
        ...changedPeriods(values, current),
        group: !!values.group,
      },
    }],
    line: (values) => cli('snapshot', 'schedule', name, '--every', values.every, '--keep', values.keep,
      periodFlags(changedPeriods(values, current)), values.group ? '--group' : !!current?.group && '--group=false'),
  };
}

/** @type {Record<string, (name: string) => object | undefined>} */
export const forms = {
  'volume-settings': settingsForm,
  'snapshot-schedule': scheduleForm,
  'snapshot-unschedule': (name) => simple(`Disable scheduled snapshots of ${name}`, ['volumes', name], 'member',
    ['PATCH', one('volumes', name), { snapshot_schedule: { off: true } }], cli('snapshot', 'schedule', name, '--off'),
    { intro: 'Existing snapshots are kept.' }),
  'volume-trim': (name) => simple(`Trim ${name}`, ['volumes', name], 'member',
    ['POST', one('volumes', name, '/trim')], cli('volume', 'trim', name),
    { intro: 'Frees the disk space of deleted files on the primary and its copies. The volume can stay in use.' }),
};
