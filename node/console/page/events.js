// What has happened, and who has asked for what.
import { S, bare, cli, get, io, seesCluster } from './state.js';
import { h, action, age, command, find, mark, matches, missing, note, page, table, tabs } from './parts.js';
import { sentence } from './words.js';

const TONES = [[/^unwell|fail|crashed|lost|damaged|-down|-full|paused|cloned|errors/, 'bad'], [/suspect|waiting|taken|without|rolls?-|rolled|from-copy|over-limit|skipped|aborted/, 'warn'],
  [/well-again|ready|running|done|moved|-up$|answers|back$/, 'ok']];
const toneOf = (e) => TONES.find(([kinds]) => kinds.test(e.kind))?.[1] || 'off';
const isAsked = (e) => e.actor && e.actor !== 'fabric';

export const eventList = (list) => (list.length ? h('ol.events', list.map((e) => h('li', { key: e.cursor }, mark(toneOf(e)),
  h('p', sentence(e.message), e.tenant && e.tenant !== S.tenant && note(` in ${e.tenant}`), isAsked(e) && !e.message.includes(e.actor) && note(` by ${e.actor}`)), note(age(e.at_ms))))) : h('p.soft', 'Nothing lately.'));

/** @returns {unknown} The audit of denied requests, filtered by the search field. */
function deniedRequests() {
  const path = 'v1/audit/denied?last=2000', result = get(path, 15e3);
  if (!result) return missing(path);
  const found = result.items.filter((e) => matches(`${e.node} ${e.caller} ${e.from} ${e.method} ${e.path} ${e.status} ${e.code}`));
  return [result.unreachable.length > 0 && h('p.note', `No response from ${result.unreachable.join(', ')}.`),
    !found.length ? h('p.soft', 'No denied requests.') : table('Denied requests', ['Caller', 'From', 'Node', '~Request', 'Result', '#Count', 'Last'], found,
      (e) => [e.caller || 'unauthenticated', e.from, e.node, `${e.method} ${e.path}${e.dry_run ? ' (dry run)' : ''}`, `${e.status} ${e.code}`,
        e.evicted ? `${e.count} (+${e.evicted} evicted)` : e.count, age(e.last_ms)]),
    command(bare('audit', 'denied'))];
}

export function events(tab = '') {
  const list = S.events.filter((e) => (tab !== 'audit' || isAsked(e)) && matches(`${e.kind} ${e.message} ${e.tenant} ${e.actor}`));
  return page('Events', { sub: 'The newest ones. The command line has all that are kept.', acts: tab === 'audit' && seesCluster() && action('Save the whole audit', '', () => io.save('v1/audit', 'audit.ndjson')) },
    tabs(['events'], { '': 'All', audit: 'Who has asked for what', ...seesCluster() && { denied: 'Denied requests' } }, tab), h('div.line.tools', { key: 'tools' }, find('Kind, text, who')),
    tab === 'denied' ? h('section', { key: 'denied' }, deniedRequests()) : h('section', { key: 'list' }, eventList(list), command(!seesCluster() ? cli('events', '--follow') : tab === 'audit' ? bare('audit', 'export') : bare('events', '--follow'))));
}
