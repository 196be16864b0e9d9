// What has happened, and who has asked for what.
import { S, bare, cli, get, io, seesCluster } from './state.js';
import { h, action, age, alertTone, command, find, mark, matches, missing, note, page, table, tabs } from './parts.js';

const TONES = [[/^unwell|fail|crashed|lost|damaged|-down|-full|paused|cloned|errors/, 'bad'], [/suspect|waiting|taken|without|rolls?-|rolled|from-copy|over-limit|skipped|aborted/, 'warn'],
  [/well-again|ready|running|done|moved|-up$|answers|back$/, 'ok']];
const toneOf = (e) => (e.kind === 'unwell' && e.alert ? alertTone(e.alert) : TONES.find(([kinds]) => kinds.test(e.kind))?.[1] || 'off');
const isAsked = (e) => e.actor && e.actor !== 'fabric';

/** @param {{name?: string, kind: string, actor?: string}} e */
const eventDetails = (e) => h('p.note', e.name || e.kind, isAsked(e) && ` by ${e.actor}`);

const ROUTINE_KINDS = new Set(['machine-placed', 'machine-running', 'machine-ended', 'machine-released', 'machine-deleted', 'service-machines',
  'move-begun', 'move-switched', 'job-begun', 'job-done', 'volume-settled', 'volume-removed', 'set-volume-origin', 'index-image']);
/**
 * The newest events without scheduling steps. Node failures of the last hour are never pushed out by their consequences.
 * @type {(all: {kind: string, at_ms: number}[], count: number) => object[]}
 */
export function notableEvents(all, count) {
  const notable = all.filter((e) => !ROUTINE_KINDS.has(e.kind));
  const ofNodes = notable.filter((e) => ['node-down', 'node-up'].includes(e.kind) && S.now - e.at_ms < 3600e3);
  const chosen = [...new Set([...ofNodes.slice(0, count / 2), ...notable])].slice(0, count);
  return notable.filter((e) => chosen.includes(e));
}

export const eventList = (list, details) => (list.length ? h('ol.events', list.map((e) => h('li', { key: e.cursor }, mark(toneOf(e)),
  h('div', h('p', e.message, e.tenant && e.tenant !== S.tenant && note(` (tenant ${e.tenant})`)), details?.(e)), note(age(e.at_ms))))) : h('p.soft', 'No recent events.'));

/** @returns {unknown} The audit of denied requests, filtered by the search field. */
function deniedRequests() {
  const path = 'v1/audit/denied?last=2000', result = get(path, 15e3);
  if (!result) return missing(path);
  const found = result.items.filter((e) => matches(`${e.node} ${e.caller} ${e.from} ${e.method} ${e.path} ${e.status} ${e.code}`));
  return [result.unreachable.length > 0 && h('p.note', `No response from ${result.unreachable.join(', ')}.`),
    !found.length ? h('p.soft', 'No denied requests.') : table('Denied requests', ['Caller', 'From', 'Node', '~Request', 'Result', '#Count', 'Last seen'], found,
      (e) => [e.caller || 'unauthenticated', e.from, e.node, `${e.method} ${e.path}${e.dry_run ? ' (dry run)' : ''}`, `${e.status} ${e.code}`,
        e.evicted ? `${e.count} (+${e.evicted} evicted)` : e.count, age(e.last_ms)]),
    command(bare('audit', 'denied'))];
}

export function events(tab = '') {
  const list = S.events.filter((e) => (tab !== 'audit' || isAsked(e)) && matches([e.name, e.kind, e.message, e.tenant, e.actor].join(' ')));
  return page('Events', { sub: 'Recent events. Use the CLI for the full history.', acts: tab === 'audit' && seesCluster() && action('Download audit log', '', () => io.save('v1/audit', 'audit.ndjson')) },
    tabs(['events'], { '': 'All', audit: 'Audit log', ...seesCluster() && { denied: 'Denied requests' } }, tab), h('div.line.tools', { key: 'tools' }, find('Filter by event, message or actor')),
    tab === 'denied' ? h('section', { key: 'denied' }, deniedRequests()) : h('section', { key: 'list' }, eventList(list, eventDetails), command(!seesCluster() ? cli('events', '--follow') : tab === 'audit' ? bare('audit', 'export') : bare('events', '--follow'))));
}
