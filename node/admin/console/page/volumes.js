// Volumes: where their content is, how old each copy is, and the ways back.
import { S, T, cli, get, items, one, seesCluster, unreached } from './state.js';
import { h, acts, age, answer, joined, listing, mark, meter, missing, note, onNode, opens, page, section, state, table, to, worstFirst } from './parts.js';
import { sentences, simple, warning } from './form.js';
import { bytes, date, exact, many, named, size, span, transferred, whole } from './words.js';
import { backupSection } from './backups.js';
import { placementFields } from './placement.js';
import { isSynchronous, pendingModeNotice, replicationField, retentionText, scrubAge, settingsSection, taskName, taskSection, writeLimitNotice } from './volume-settings.js';
import * as spec from './spec.js';

// A logarithmic axis, from now to 30 days ago: seconds matter for copies, days for backups.
const place = (ms) => ({ '--x': Math.min(1, Math.log(Math.max(1, ms / 1000)) / Math.log(30 * 86400)) });
const TICKS = { now: 1, '10 s': 10, '1 min': 60, '10 min': 600, '1 h': 3600, '6 h': 21600, '1 d': 86400, '7 d': 604800, '30 d': 2592e3 };
// A primary that is cut off can write until its lease ends.
const LEASE_MS = 6000;
const newest = (v) => v.copies.filter((c) => c.complete && c.as_of_ms).sort((a, b) => b.as_of_ms - a.as_of_ms)[0];
const inSync = (v) => v.copies.filter((c) => c.in_sync);
const nodeOr = (name, otherwise) => (seesCluster() && name) || otherwise;
const keptPath = () => `v1/retained-volumes?tenant=${encodeURIComponent(S.tenant)}`;

export function volumeState(v) {
  if (v.lost) return ['bad', 'lost'];
  if (v.failover) return v.failover.blocked ? ['bad', 'failover blocked'] : ['warn', 'failing over'];
  if (v.damage) return ['bad', 'damaged'];
  if (v.unavailable_since_ms != null) return ['bad', 'unavailable'];
  if (unreached().has(v.node)) return ['unknown', 'unreachable'];
  if (v.problem) return ['warn', 'degraded'];
  if (v.write_limit) return ['warn', 'throttled'];
  if (v.tasks?.length) return ['busy', taskName(v.tasks[0])];
  return v.machines.length ? ['ok', 'in use'] : ['off', 'unused'];
}

function ifItFails(v) {
  const best = newest(v), home = nodeOr(v.node, 'the primary node');
  if (v.nfs || !v.node || v.failover || v.lost) return null;
  if (v.unavailable_since_ms != null) return answer('bad', h('strong', `Unavailable since ${date(v.unavailable_since_ms)}`), `: ${home} is down.`);
  if (unreached().has(v.node)) return null;
  if (isSynchronous(v)) {
    const [copy] = inSync(v);
    return answer(copy ? 'ok' : 'warn', h('strong', `If ${home} fails now`), copy
      ? `, the volume fails over to ${nodeOr(copy.node, 'its copy')} and loses no flushed writes.`
      : ', the volume waits for it, because no copy is in sync.');
  }
  if (best && S.now - best.as_of_ms + LEASE_MS > v.max_loss_ms) {
    return answer('warn', h('strong', `If ${home} fails now`), `, the volume waits for it, because a failover would exceed the maximum loss of ${span(v.max_loss_ms)}.`);
  }
  return answer(best ? 'ok' : 'warn', h('strong', `If ${home} fails now`), best
    ? [`, the volume fails over to ${nodeOr(best.node, 'its copy')} and loses the last `, h('strong', age(best.as_of_ms)), ' of writes.'] : `, the volume is unavailable until ${home} returns, because it has no copy.`);
}

/** @param {{complete: boolean, in_sync?: boolean}} copy */
function copyState({ complete, in_sync: isInSync }) {
  if (isInSync == null) return complete ? 'copy' : 'copy, incomplete';
  return isInSync ? 'copy, in sync' : 'copy, not in sync';
}

function lanes(v, snapshots) {
  const out = unreached(), lane = (title, text, tone, points) => h('li.lane', h('p', h('strong', title), note(text)),
    h('div.axis', { 'aria-hidden': 'true' }, points.map((at) => h('i', { style: place(S.now - at) }, mark(tone)))), h('div.num', !points.length ? 'none yet' : points[0] === S.now ? 'now' : age(points[0], ' old')));
  const isDown = v.unavailable_since_ms != null || out.has(v.node);
  return h('ul.rows', v.node && lane(nodeOr(v.node, 'Primary'), isDown ? 'unavailable' : v.machines.length ? 'in use' : 'unused', isDown ? 'unknown' : 'ok', [v.unavailable_since_ms ?? S.now]),
    v.copies.map((c) => lane(nodeOr(c.node, 'Copy'), [c.problem || copyState(c), scrubAge(c)], out.has(c.node) ? 'unknown' : c.problem || !(c.in_sync ?? c.complete) ? 'warn' : 'ok', c.in_sync ? [S.now] : c.as_of_ms ? [c.as_of_ms] : [])),
    snapshots.length > 0 && lane('Snapshots', many(snapshots.length, 'snapshot'), 'off', snapshots.map((s) => s.created_ms)),
    v.backups && lane('Last backup', v.backups.problem || `every ${span(v.backups.every_ms)}, keeping ${retentionText(v.backups)}`, v.backups.problem ? 'warn' : 'off', v.backups.last_ms ? [v.backups.last_ms] : []),
    h('li.lane.ticks', { 'aria-hidden': 'true' }, h('p'), h('div.axis', Object.entries(TICKS).map(([label, t]) => h('span', { style: place(t * 1000) }, label)))));
}

function kept(only) {
  const list = (items(keptPath()) || []).filter((k) => !only || k.volume === only);
  return list.length > 0 && section('Retained volumes', 'data from before a deletion, restore or failover', table('Retained volumes', ['Volume', 'As of', '~Reason', 'Expires in', ''], list,
    (k) => [k.volume, age(k.as_of_ms, ' ago'), k.reason, age(k.until_ms), acts(opens('Restore', 'member', ['kept-restore', k.id]))]));
}

/**
 * @param {string} name The damaged volume.
 * @param {{reason: string, mountable: boolean}} damage
 */
function damageNotice(name, damage) {
  return [answer('bad', `This volume is damaged: ${damage.reason}. Copies are not updated until it is repaired.`),
    acts(opens('Resume from copy', 'member', ['volume-repair', name]), damage.mountable && opens('Accept damage', 'member', ['volume-accept-damage', name]))];
}

/** @param {{synced_ms: number, until_ms: number}} loss */
const lostWrites = (loss) => `up to ${span(loss.until_ms - loss.synced_ms)} of writes`;

/** @param {string} name A volume that may have a blocked failover or unacknowledged losses. */
function failoverNotices(name) {
  const { failover, losses = [] } = get(one('volumes', name), 2e3);
  const open = losses.filter((loss) => !loss.acknowledged);
  return [
    failover?.blocked && [
      answer('bad', `Waiting for ${nodeOr(failover.from, 'the primary node')}. A failover would discard ${lostWrites(failover)}.`),
      acts(opens('Accept loss', 'member', ['volume-accept-loss', name]))],
    open.map((loss) => answer('bad', `A failover ${span(S.now - loss.at_ms)} ago may have discarded ${lostWrites(loss)}.`)),
    open.length > 0 && acts(opens('Acknowledge', 'member', ['alert-acknowledge', `volume/${S.tenant}/${name}:writes-lost`])),
  ];
}

/** @param {string} name The volume whose failover is blocked. */
function failoverCost(name) {
  const failover = get(one('volumes', name), 2e3)?.failover;
  return failover && warning(`Failing over discards ${lostWrites(failover)} to ${[name, ...(failover.group || [])].join(', ')}`);
}

/** @param {string} name The volume to resume from a copy. */
function repairCost(name) {
  const v = get(one('volumes', name), 2e3);
  if (!v?.damage) return null;
  const { rolled_back: others, uncopied } = v.damage, copy = newest(v);
  return [inSync(v).length > 0 ? sentences(`Resuming from the in-sync copy keeps all flushed writes to ${name}`)
    : warning(`Resuming from the copy${copy ? ` (synced ${span(S.now - copy.as_of_ms)} ago)` : ''} rolls back all later writes to ${[name, ...others].join(', ')}`),
    ...sentences(uncopied.length > 0 && `Volumes without a copy keep newer, possibly inconsistent data: ${uncopied.join(', ')}`,
      v.machines.length > 0 && "The placement group moves to the copy's node, and its running machines restart")];
}

function volume(name) {
  const v = get(one('volumes', name), 2e3), snapshots = (items(T('volumes')) || []).filter((s) => s.snapshot_of === name).sort((a, b) => b.created_ms - a.created_ms);
  if (!v) return page(name, { up: ['volumes'] }, missing(one('volumes', name)));
  const isOwn = !v.nfs && !v.host_path, where = isOwn ? `${v.used_bytes == null ? '' : `${bytes(v.used_bytes)} of `}${bytes(v.size_bytes)}` : v.nfs || v.host_path;
  const isWritable = isOwn && !v.snapshot_of;
  const scheduling = isWritable && acts(v.snapshot_schedule && opens('Disable schedule', 'member', ['snapshot-unschedule', name]), opens('Schedule', 'member', ['snapshot-schedule', name]));
  return page(name, { up: ['volumes'], mood: volumeState(v), sub: [where, onNode(v.node, ' on '), v.machines.length > 0 && [', used by ', joined(v.machines.slice(0, 10).map((m) => to('machines', m)))]],
    acts: [isOwn && opens('New snapshot', 'member', ['snapshot-create', name]), isOwn && opens('Placement', 'member', ['volume-placement', name]),
      isWritable && opens('Settings', 'member', ['volume-settings', name]), isWritable && opens('Trim', 'member', ['volume-trim', name]), opens('Delete', 'member', ['volume-delete', name]), isOwn && opens('Edit', 'member', ['volume-change', name], 'main')] },
  failoverNotices(name),
  v.damage ? damageNotice(name, v.damage) : v.problem && answer('warn', v.problem), pendingModeNotice(v), writeLimitNotice(v), ifItFails(v), taskSection(v), isOwn && [section('Recovery points', null, lanes(v, snapshots)),
    section('Snapshots', scheduling, snapshots.length ? table('Snapshots', ['Snapshot', 'Created', ''], snapshots, (s) => [[s.name, s.snapshot_group && note(` group: ${s.snapshot_group.join(', ')}`)], age(s.created_ms, ' ago'),
      acts(opens('Restore', 'member', [s.snapshot_group ? 'snapshot-restore-group' : 'snapshot-restore', name, s.name]), opens('Delete', 'member', ['snapshot-delete', name, s.name]))]) : h('p.soft', 'No snapshots yet.')),
    backupSection(v), isWritable && settingsSection(v)], kept(name));
}

export function volumes(name) {
  if (name) return volume(name);
  const all = items(T('volumes'), 10e3);
  return listing('Volumes', { path: T('volumes'), list: all && worstFirst(all.filter((v) => !v.snapshot_of), volumeState), line: cli('volume', 'list'), acts: opens('New volume', 'member', ['volume-create'], 'main'),
    none: ['No volumes yet', 'A volume stores data that persists when machines are replaced.', cli('volume', 'create', 'data', '--copies', 1)],
    heads: ['Volume', 'State', 'Used', '#Size', seesCluster() && 'Node', 'Latest copy', 'Last backup', '~Used by'],
    row: (v) => [to('volumes', v.name), [state(...volumeState(v)), v.tasks?.length > 0 && h('p.note', transferred(v.tasks[0].progress))], v.size_bytes > 0 && meter('', v.used_bytes, v.size_bytes), v.size_bytes > 0 && bytes(v.size_bytes), onNode(v.node),
      isSynchronous(v) ? `${inSync(v).length}/${v.copies_wanted} in sync` : age(newest(v)?.as_of_ms, ' old') || note('none'), age(v.backups?.last_ms, ' ago') || note('none'), joined(v.machines.slice(0, 3).map((m) => to('machines', m)))] }, kept());
}

/** @param {string} name The volume or snapshot to delete. */
function deletionCost(name) {
  const forecast = get(one('volumes', name), 2e3)?.on_delete;
  return forecast && (forecast.restorable ? sentences(forecast.message) : warning(forecast.message));
}

const sizeField = { id: 'size', label: 'Size', needed: true, help: 'A volume can grow while in use, but cannot shrink' };
const copiesField = { id: 'copies', label: 'Copies', needed: true, help: 'Number of copies on other nodes. Failover uses the latest copy' };
const lossField = { id: 'loss', label: 'Maximum loss',
  help: 'Longest span of writes that an automatic failover may discard, such as 90s or 5m, or "any". The default is six sync intervals, at least 60s' };

/** @param {string} name */
function placementForm(name) {
  const had = get(one('volumes', name), 2e3);
  return had && { title: `Placement of the copies of ${name}`, up: ['volumes', name], revision: had.revision, button: 'Save', fields: placementFields(had),
    request: (v, changed) => ['PATCH', one('volumes', name), spec.patch(changed, v)],
    line: (v, changed) => cli('volume', 'copies', name, had.copies_wanted, spec.flags(changed, v)) };
}

export const forms = {
  'volume-placement': placementForm,
  'volume-create': () => ({ title: 'New volume', up: ['volumes'], after: (v) => ['volumes', v.name], button: (v) => `Create ${v.name}`,
    fields: [{ id: 'name', label: 'Name', needed: true }, { ...sizeField, start: '10GiB' }, { ...copiesField, start: '1' }, replicationField, lossField],
    request: (v) => ['POST', T('volumes'), { name: named(v.name), size_bytes: size(v.size), copies: whole(v.copies), ...(v.loss && { max_loss: v.loss }),
      ...(v.replication !== 'async' && { replication: v.replication }) }],
    line: (v) => cli('volume', 'create', v.name, '--size', exact(size(v.size)), '--copies', v.copies, !!v.loss && ['--max-loss', v.loss],
      v.replication !== 'async' && ['--replication', v.replication]) }),
  'volume-change'(name) {
    const had = get(one('volumes', name), 2e3), parts = { size: (v) => [{ size_bytes: size(v) }, cli('volume', 'grow', name, exact(size(v)))], copies: (v) => [{ copies: whole(v) }, cli('volume', 'copies', name, v)],
      loss: (v, all) => [{ max_loss: v || 'default' }, cli('volume', 'copies', name, all.copies, '--max-loss', v || 'default')] };
    return had && { title: `Edit ${name}`, up: ['volumes', name], revision: had.revision, button: (v) => (v.size === exact(had.size_bytes) ? 'Apply' : `Grow to ${v.size}`),
      fields: [{ ...sizeField, now: exact(had.size_bytes) }, { ...copiesField, now: String(had.copies_wanted) }, ...isSynchronous(had) ? [] : [{ ...lossField, now: had.max_loss || 'default' }]],
      request: (v, changed) => ['PATCH', one('volumes', name), Object.assign({}, ...changed.map((f) => parts[f.id](v[f.id], v)[0]))],
      line: (v, changed) => changed.map((f) => parts[f.id](v[f.id], v)[1]).join(' && ') };
  },
  'volume-repair': (name) => simple(`Resume ${name} from a copy`, ['volumes', name], 'member', ['POST', one('volumes', name, '/repair'), {}], cli('volume', 'repair', name),
    { confirm: name, says: () => repairCost(name) }),
  'volume-accept-loss': (name) => simple(`Fail over ${name}`, ['volumes', name], 'member', ['POST', one('volumes', name, '/accept-loss')],
    cli('volume', 'accept-loss', name), { confirm: name, says: () => failoverCost(name) }),
  'volume-accept-damage': (name) => simple(`Accept the damage to ${name}`, ['volumes', name], 'member', ['POST', one('volumes', name, '/repair'), { accept_damage: true }],
    cli('volume', 'repair', name, '--accept-damage'), { confirm: name, says: () => warning(`The damaged content of ${name} will overwrite its good copies`) }),
  'volume-delete': (name) => simple(`Delete ${name}`, ['volumes'], 'member', ['DELETE', one('volumes', name)], cli('volume', 'delete', name),
    { confirm: name, says: () => deletionCost(name) }),
  'snapshot-create': (of) => ({ title: `Snapshot of ${of}`, up: ['volumes', of], button: 'Create snapshot', fields: [{ id: 'name', label: 'Name', needed: true },
    { id: 'group', label: 'Whole placement group', check: true, help: 'Snapshots all volumes of the group at one instant, except host folders and NFS' }],
    request: (v) => ['POST', T('volumes'), { name: named(v.name), of, snapshot: true, ...(v.group && { group: true }) }], line: (v) => cli('snapshot', 'create', of, v.name, !!v.group && '--group') }),
  /** @param {string} of @param {string} snapshot */
  'snapshot-restore-group'(of, snapshot) {
    const affected = items(T('volumes'))?.filter((s) => s.snapshot_group?.includes(snapshot)).map((s) => s.snapshot_of);
    return affected && { title: `Restore ${snapshot}`, up: ['volumes', of], button: 'Restore', confirm: of,
      fields: [{ id: 'single', label: `Only ${of}`, check: true, help: 'The other volumes keep their newer data, which can break a database' }],
      intro: `Restoring discards all later writes to ${affected.join(', ')}. The replaced data is retained for seven days.`,
      request: (v) => ['POST', one('volumes', of, '/restore'), { snapshot, group: !v.single }], line: (v) => cli('snapshot', 'restore', snapshot, v.single ? '--group=false' : '--group') };
  },
  'snapshot-restore': (of, snapshot) => simple(`Restore ${snapshot}`, ['volumes', of], 'member', ['POST', one('volumes', of, '/restore'), { snapshot }], cli('snapshot', 'restore', snapshot),
    { confirm: of, says: () => warning(`Restoring ${snapshot} discards all later writes to ${of}. The replaced data is retained for seven days`) }),
  'snapshot-delete': (of, name) => simple(`Delete ${name}`, ['volumes', of], 'member', ['DELETE', one('volumes', name)], cli('snapshot', 'delete', name),
    { confirm: name, says: () => deletionCost(name) }),
  'kept-restore': (id) => ({ title: 'Restore retained volume', up: ['volumes'], button: (v) => (v.to ? `Restore as ${v.to}` : 'Restore in place'),
    fields: [{ id: 'to', label: 'New volume name', help: 'Leave empty to restore into the original volume. The data that it replaces is retained' }],
    request: (v) => ['POST', `v1/retained-volumes/${encodeURIComponent(id)}/restore`, v.to ? { to: named(v.to) } : {}], line: (v) => cli('volume', 'retained', 'restore', id, !!v.to && ['--to', v.to]) }),
};
