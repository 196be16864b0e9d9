// Keeps what the view wants up to date: reads it once, then follows the cluster's events.
import { S, SITES, T, change, isSiteReady, one, paged } from './state.js';
import { ask, follow, node } from './api.js';
import { parseUntrusted } from './dom.js';
import { isLocalPath } from './site-paths.js';
import { stateOf } from './parts.js';
import { withoutColours } from './words.js';

const EVENTS_MAX = 500, LOG_LINES_MAX = 1000, LINE_MAX = 2000;
const ONE_BY_ONE_MAX = 50; // machines that are asked for singly; for more, their list is read again
const LOOKS = { busy: 1e3, unknown: 3e3, warn: 15e3, bad: 15e3 };
const IDLE = 120e3; // after this long without a key or a click, figures are read a sixth as often
let used = Date.now(), events = null, cursor = null, heard = 0;
const touched = new Set(); // machines whose entries in the list are out of date
for (const kind of ['keydown', 'pointerdown', 'pointermove']) addEventListener(kind, () => { used = Date.now(); }, { passive: true });

export const clock = () => Date.now() + node.ahead;
const machineList = () => paged(T('machines'));

/** @type {(lines: string[]) => object[]} */
const parseEvents = (lines) => lines.filter((line) => line.startsWith('data:')).map((line) => parseUntrusted(line.slice(5)));

/**
 * Reads a resource, the plan of a drain, or the stored events as a list.
 * @type {(path: string) => Promise<object>}
 */
async function load(path) {
  if (/^v1\/nodes\/[^/?#]+\/drain\?dry_run=true$/.test(path)) return ask('POST', path, { body: {} });
  if (!path.startsWith('v1/events?follow=false')) return ask('GET', path);
  const items = [];
  await follow(path, {}, (lines) => items.push(...parseEvents(lines)));
  const problem = items.find((event) => !event.kind);
  if (problem) throw problem;
  return { items };
}

async function read(path, entry) {
  Object.assign(entry, { busy: true, stale: false, asked: clock() });
  if (path === machineList()) { touched.clear(); entry.singly = null; }
  try {
    let value = await load(path);
    while (value.next_cursor) {
      if (!entry.at) change(() => { entry.value = value; }); // the first part is shown at once
      const more = await ask('GET', `${path}&cursor=${encodeURIComponent(value.next_cursor)}`);
      value = { ...more, items: value.items.concat(more.items), unreachable: [...new Set([...value.unreachable, ...more.unreachable])] };
    }
    Object.assign(entry, { value, problem: null, at: clock() });
  } catch (problem) { // the last answer stays, unless the thing is gone
    Object.assign(entry, { problem }, [403, 404].includes(problem.status) ? { value: undefined } : { stale: true });
    // The selected site may have become unreachable.
    if (S.site && problem.status >= 500 && S.known.has(paged(SITES))) S.known.get(paged(SITES)).stale = true;
  }
  // What takes long is asked for less often.
  change(() => Object.assign(entry, { busy: false, rest: clock() + (entry.stale && entry.problem ? 2e3 : Math.max(300, 4 * (clock() - entry.asked))) }));
}

// Reads single machines again, in place of their whole list.
// Their states may change without an event, so those that are not at rest are asked for in turn.
async function mend(entry, slow) {
  const asked = entry.singly ||= new Map(), now = clock();
  const isDue = (m) => now - (asked.get(m.name) ?? entry.asked) > slow * (LOOKS[stateOf(m)[0]] ?? Infinity);
  const due = entry.value.items.filter(isDue).map((m) => m.name).sort((a, b) => (asked.get(a) ?? 0) - (asked.get(b) ?? 0)).slice(0, 10);
  const names = [...new Set([...touched, ...due])];
  entry.rest = now + 1e3;
  if (!names.length) return;
  due.forEach((name) => asked.set(name, now));
  if (touched.size > ONE_BY_ONE_MAX) return void (entry.stale = true);
  touched.clear();
  entry.busy = true;
  const answers = await Promise.all(names.map((name) => ask('GET', one('machines', name)).catch((problem) => (problem.status === 404 ? null : undefined))));
  const all = new Map(entry.value.items.map((m) => [m.name, m]));
  answers.forEach((m, i) => (m ? all.set(m.name, m) : m === null ? all.delete(names[i]) : touched.add(names[i])));
  change(() => Object.assign(entry, { value: { ...entry.value, items: [...all.values()] }, busy: false, rest: clock() + 1e3 }));
}

/**
 * Backup lists, project versions, predictions and lists of sites are expensive to read, and few events change them.
 * @type {(path: string, event: {kind: string}) => boolean}
 */
const isUnaffected = (path, { kind }) => (/\/backups\?/.test(path) && !/back/.test(kind)) || (/\/versions\/\d+$/.test(path) && !/deployment/.test(kind))
  || (/\/survival(\?|$)/.test(path) && !/protection|drill|backup|standby|site/.test(kind))
  || (path.startsWith(SITES) && !/site/.test(kind)) || (path.startsWith('v1/events?') && !/sink/.test(kind)) || (/\/members\?/.test(path) && !/member|tenant/.test(kind));

// Marks as out of date what an event may have changed. What was read after it has it already.
function outdate(event) {
  for (const [path, entry] of S.known) {
    const isOthers = event.tenant && path.startsWith('v1/tenants/') && path.split(/[/?]/)[2] !== event.tenant;
    if (isOthers || path.includes('/history') || isUnaffected(path, event) || entry.asked > event.at_ms + 2e3) continue;
    const isOfNode = /^node-|well/.test(event.kind), isOfMachine = /machine|^move-|labels|-disk$/.test(event.kind);
    if (path !== machineList() || isOfNode || /service/.test(event.kind)) entry.stale = true;
    else if (isOfMachine) touched.add(event.subject);
  }
}
export const outdateAll = (but) => S.known.forEach((entry, path) => { entry.stale ||= path !== but; });
export const leaveView = () => { outdateAll(machineList()); S.known.forEach((_, path) => S.known.size > 100 && path !== machineList() && S.known.delete(path)); };
export function forget(but) {
  S.known.forEach((_, path) => path !== but && S.known.delete(path));
  S.log?.stop.abort();
  S.log = S.deaf = null;
  S.events = [];
  cursor = null;
  events?.abort();
}

async function listen() {
  const own = events = new AbortController();
  heard = Date.now();
  const take = (lines) => {
    heard = Date.now();
    S.deaf = null;
    const found = parseEvents(lines);
    for (const event of found) {
      if (!event.kind) throw event; // a problem
      cursor = event.cursor;
      outdate(event);
    }
    if (found.length) change({ events: [...found.reverse(), ...S.events].slice(0, EVENTS_MAX) });
  };
  await follow(cursor ? `v1/events?since=${encodeURIComponent(cursor)}` : 'v1/events?recent=200', { signal: own.signal }, take).catch((problem) => {
    if (problem.code === 'expired-cursor') { cursor = null; S.events = []; outdateAll(); } else if (problem.status >= 429) change({ deaf: problem });
  });
  // If the node has gone, the next request finds that out.
  if (!own.signal.aborted) outdateAll(machineList());
  setTimeout(() => { events = null; }, own.signal.aborted ? 0 : S.deaf ? 15e3 : 2e3);
}

async function readLog({ path, key, whole }) {
  const log = S.log = { key, lines: [], count: 0, stop: new AbortController() };
  const take = (texts, headers) => {
    if (headers) log.missing = headers.get('Smartnode-Missing-Machines');
    const lines = texts.filter(Boolean).map((text) => parseUntrusted(text));
    log.problem = lines.find((line) => line.code);
    const found = lines.filter((line) => line.text?.toLowerCase().includes(whole)).slice(-LOG_LINES_MAX);
    // Colours are left out.
    const kept = found.map((line) => ({ ...line, number: log.count++, text: withoutColours(line.text.slice(0, LINE_MAX)) }));
    change(() => { log.lines = log.lines.concat(kept).sort((a, b) => a.at_ms - b.at_ms).slice(-LOG_LINES_MAX); log.isOpen = true; });
  };
  await follow(`${path}?follow=true${whole ? '' : '&tail=500'}`, { signal: log.stop.signal }, take).catch((problem) => { log.problem = problem; });
  change(() => { log.isOver = clock(); });
}

// Called after each drawing, and every moment.
export function keepUp() {
  const isWatched = S.me && !document.hidden, now = clock(), slow = Date.now() - used > IDLE ? 6 : 1;
  if (S.log && (S.log.key !== S.wantedLog?.key || !isWatched || (S.log.problem && now - S.log.isOver > 5e3))) {
    S.log.stop.abort();
    S.log = null;
  }
  // Nodes send a sign of life every 15 s. A browser opens six connections to a node, so a page holds one stream, and none in the background.
  const isReady = isWatched && isSiteReady();
  if (!isReady || S.wantedLog || Date.now() - heard > 20e3) events?.abort();
  if (!isWatched) return;
  for (const [path, every] of S.wanted) {
    if (!isReady && !isLocalPath(path)) continue;
    if (!S.known.has(path)) S.known.set(path, { stale: true });
    const entry = S.known.get(path);
    if (entry.busy || entry.rest > now) continue;
    if (entry.stale || now - entry.asked > every * slow) read(path, entry);
    else if (path === machineList() && entry.value) mend(entry, slow);
  }
  if (isReady && !events && !S.wantedLog) listen();
  if (S.wantedLog && !S.log) readLog(S.wantedLog);
}
