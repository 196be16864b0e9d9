// The site switcher, views of a linked site, and the overview of all sites.
import { h, parseUntrusted } from './dom.js';
import { S, bare, cli, href, refusal } from './state.js';
import { sitePath } from './site-paths.js';
import { HOSTILE, all, check, draw, same, text, visit } from './samples.js';

const grant = { tenants: ['acme'], role: 'deployer' };
const ams = { name: 'ams', local_name: 'fra', state: 'connected', created_ms: 1, grant, remote_grant: grant };

/** @type {(path: string[], site: string | null, links: object[], change?: Function) => object} */
function show(path, site, links, change = () => {}) {
  visit(path);
  Object.assign(S, { site, tenant: 'acme' });
  return draw(2, (asked, value) => (asked.startsWith('v1/sites?') ? Object.assign(value, { items: links }) : change(asked, value)));
}
/** @type {(tree: object, wanted: string) => void} */
const expectText = (tree, wanted) => check(text(tree).includes(wanted), `no “${wanted}” in ${text(tree)}`);
/** @type {(tree: object) => boolean} */
const hasSwitcher = (tree) => all(tree).some((it) => it.props['aria-label'] === 'Site');

same([[], [{ ...ams, state: 'invited' }], [ams]].map((links) => hasSwitcher(show(['machines'], null, links))), [false, false, true]);
same(['v1/events?since=1', 'v1/whoami', 'v1/sites?limit=1'].map((path) => sitePath('ams', path)),
  ['v1/sites/ams/v1/events?since=1', 'v1/whoami', 'v1/sites?limit=1']);

// An operator is limited to the link's grant, and addresses and commands name the site.
for (const kind of ['overview', 'machines', 'services', 'volumes', 'alerts', 'events', 'usage', 'tenants', 'people']) {
  const tree = show([kind], 'ams', [ams]);
  check(hasSwitcher(tree), `${kind}: ${text(tree)}`);
  check([...S.wanted.keys()].every((it) => !/^v1\/(status|nodes|history)/.test(it)), `${kind} reads ${[...S.wanted.keys()]}`);
  const local = all(tree).map((it) => it.props.href).filter((it) => it?.startsWith('#/') && !it.endsWith('&site=ams'));
  same(local, ['#/sites?tenant=acme']);
}
same([href(['logs']), cli('logs', 'web'), bare('alert', 'list'), bare('ui')], ['#/logs?tenant=acme&site=ams',
  'smartnode --site ams --tenant acme logs web', 'smartnode --site ams --tenant acme alert list', 'smartnode ui']);
same(refusal('member'), 'requires the member role; the link to ams grants deployer');

expectText(show(['nodes'], 'ams', [ams]), 'not available through a link');
expectText(show(['machines'], 'lon', [ams]), 'Site lon not found');
expectText(show(['machines'], 'ams', [{ ...ams, state: 'unreachable' }]), 'Site ams is unreachable');
const malformed = show(['machines'], 'ams', [ams], (path, value) => path.includes('/machines') && Object.assign(value, { items: [{}] }));
expectText(malformed, 'unexpected format');
expectText(malformed, 'Back to fra');

check(!text(show(['sites'], null, [ams])).includes('unexpected format'), 'the overview failed');

// A site that did not respond is named, and is not shown as empty.
const partial = show(['sites'], null, [ams], (path, value) => path.includes('/all/') && Object.assign(value, { missing_sites: { ams: HOSTILE } }));
expectText(partial, `No data from ams: ${HOSTILE}`);
expectText(partial, 'amsconnectedunknownunknown');

const garbled = show(['sites'], null, [ams], (path, value) => path.includes('/all/') && value.items.push(null, { at_site: 'ams' }));
expectText(garbled, 'No data from ams: the response has an unexpected format');

// An object in place of a string becomes neither an element nor attributes.
for (const forged of ['{"tag":"iframe","props":{},"kids":[]}', '{"href":"x"}']) {
  same(h('a', parseUntrusted(forged), parseUntrusted(`[[${forged}]]`)), { tag: 'a', props: {}, kids: [forged, forged] });
}
