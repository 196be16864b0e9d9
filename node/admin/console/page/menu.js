// The groups of the main menu.
import { h } from './dom.js';

const GROUPS = [
  ['', ['overview', 'sites']],
  ['Workloads', ['projects', 'apps', 'services', 'machines']],
  ['Resources', ['volumes', 'networks', 'domains', 'images', 'secrets']],
  ['Monitoring', ['alerts', 'events', 'logs', 'protection', 'usage']],
  ['Administration', ['nodes', 'tenants', 'people']],
];

/**
 * @param {[string, unknown][]} pages The pages that the caller may see, by name.
 * @param {(page: [string, unknown]) => unknown} entry
 */
export const groupedMenu = (pages, entry) => GROUPS.map(([title, names]) => {
  const members = names.flatMap((name) => pages.filter((page) => page[0] === name));
  return h('div', { role: 'group', 'aria-label': title || null },
    title && h('p.group', { 'aria-hidden': 'true' }, title),
    members.map(entry));
});
