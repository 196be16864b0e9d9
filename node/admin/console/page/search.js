// The search in the logs of all machines that a tenant has or had.
import { S, T, change, cli, get, href, io } from './state.js';
import { h, action, answer, command, missing, page } from './parts.js';
import { bytes, date, span, withoutColours } from './words.js';

export function search(text = '') {
  const path = T(`logs?lines=100&search=${encodeURIComponent(text)}${S.logCursor && `&before=${encodeURIComponent(S.logCursor)}`}`), found = get(path, 30e3), kept = get(T('log-retention'));
  const onsubmit = (e) => { e.preventDefault(); io.go(href(['logs', S.find])); };
  return page('Logs', { sub: kept && `Retention: up to ${bytes(kept.size_bytes)} for ${span(kept.for_ms)}, including logs of deleted machines.` },
    h('form.line.tools', { key: 'tools', onsubmit }, h('input', { type: 'search', 'aria-label': 'Text to search for', value: S.find, placeholder: text, oninput: (e) => change({ find: e.target.value }) }), h('button', 'Search')),
    h('section', { key: 'list' }, !found ? missing(path) : [found.partial && answer('unknown', found.gaps?.length
      ? `Lines from ${date(found.gaps[0].first_ms)} to ${date(found.gaps[found.gaps.length - 1].last_ms)} were lost with the nodes that stored them.`
      : 'Some nodes that store logs are not responding, so lines may be missing.'),
      found.lines.length ? h('ol.log', { tabindex: 0, 'aria-label': 'Log' }, found.lines.map((l) => h('li', { class: l.stderr ? 'stderr' : 'stdout' },
        h('time', date(l.at_ms)), h('b', l.machine), h('span', withoutColours(l.text.slice(0, 2000)))))) : h('p.soft', 'No matching lines.'),
      found.next && h('p', action('Older lines', '', () => change({ logCursor: found.next })))], command(cli('logs', '--search', text, !!S.logCursor && ['--before', S.logCursor]))));
}
