// Search or do: what is not well, pages, forms and things.
import { T, activeAlerts, change, href, io, items, nodes } from './state.js';
import { h, alertTone, icon, mark, matches } from './parts.js';
import { pages } from './frame.js';
import { placeOf } from './overview.js';

const FORMS = { 'project-git': 'New project', 'project-catalog': 'New project from the catalog', 'project-up': 'Deploy compose file', 'machine-create': 'New machine', 'service-create': 'New service', 'volume-create': 'New volume', 'image-pull': 'Pull image', 'token-create': 'New token' };

function choices(text) {
  const terms = text.toLowerCase().split(/\s+/), things = (kind, list) => (list || []).map(({ name }) => ['', name, kind, [`${kind}s`, name]]);
  return [...(activeAlerts()?.items || []).map((t) => [alertTone(t), t.name, t.reason.slice(0, 60), placeOf(t).at]), ...pages().map(([kind, [label]]) => ['', label, 'page', [kind]]),
    ...Object.entries(FORMS).map(([id, label]) => ['', label, 'action', ['do', id]]), ...things('node', nodes()),
    ...['project', 'service', 'app', 'volume', 'network', 'machine'].flatMap((kind) => things(kind, items(T(`${kind}s`))))]
    .filter(([, label, kind]) => matches(`${label} ${kind}`, terms)).slice(0, 9);
}

export function palette(typed) {
  const found = choices(typed.text), open = ([, , , to]) => { change({ palette: null }); io.go(typeof to === 'string' ? to : href(to)); };
  const onkeydown = (e) => {
    const by = { ArrowDown: 1, ArrowUp: found.length - 1 }[e.key];
    if (by || e.key === 'Enter') e.preventDefault();
    if (by && found.length) change(() => { typed.at = (typed.at + by) % found.length; });
    if (e.key === 'Enter' && choices(typed.text)[typed.at]) open(choices(typed.text)[typed.at]);
  };
  return [h('label.line', icon('search'), h('input', { role: 'combobox', 'aria-label': 'Search', 'aria-expanded': 'true', 'aria-controls': 'found', 'aria-activedescendant': found[typed.at] && `found-${typed.at}`,
    placeholder: 'Search resources, pages and actions', value: typed.text, onkeydown, oninput: (e) => change(() => Object.assign(typed, { text: e.target.value, at: 0 })) })),
  h('ul', { id: 'found', role: 'listbox', 'aria-label': 'Results' }, found.map((c, i) => h('li.line', { id: `found-${i}`, role: 'option', 'aria-selected': String(i === typed.at), onclick: () => open(c) },
    c[0] ? mark(c[0]) : icon('next'), c[1], h('span.end.note', c[2])))), !found.length && h('p.soft', `No results for “${typed.text}”.`)].filter(Boolean);
}
