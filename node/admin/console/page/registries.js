// Stored registry logins, and pruning of unused images.
import { T, cli, items, one } from './state.js';
import { h, acts, missing, opens, section, table } from './parts.js';
import { sentences, simple, warning } from './form.js';
import { bytes, duration, many } from './words.js';

/** @returns {unknown} */
export function registrySection() {
  const logins = items(T('registries'));
  const row = (it) => [it.registry, it.user, acts(opens('Remove', 'member', ['registry-logout', it.registry]))];
  return section('Registry logins', opens('Add login', 'member', ['registry-login']),
    !logins && missing(T('registries')),
    logins?.length === 0 && h('p.soft', 'Add a login to pull and deploy private images.'),
    logins?.length > 0 && table('Registry logins', ['Registry', 'Username', ''], logins, row));
}

/** @type {(verb: string, pruned: {images: string[], freed_bytes: number, recent: number, more?: boolean}) => unknown} */
const pruneSummary = (verb, { images, freed_bytes: freed, recent, more }) => [
  sentences(images.length
    ? `${verb} ${many(images.length, 'image')} (${bytes(freed)}): ${images.join(', ')}`
    : 'No images to delete'),
  recent > 0 && sentences(`Skipped ${many(recent, 'image')} below the minimum age`),
  more && warning('More unused images remain. Prune again to delete them'),
];

/** @type {Record<string, (registry: string) => object>} */
export const forms = {
  'image-prune': () => ({
    title: 'Prune images',
    up: ['images'],
    button: 'Delete unused images',
    intro: 'Images that a machine, a rollback or a deployment needs are kept.',
    fields: [
      { id: 'all', label: 'Include imported and built images', check: true, help: 'They may be the only copy' },
      { id: 'age', label: 'Minimum age', help: 'Newer images may be about to be deployed. Default: 1h' },
    ],
    request: ({ all, age }) => ['POST', T('prune-images'), { all: !!all, min_age_ms: age ? duration(age) : null }],
    line: ({ all, age }) => cli('image', 'prune', !!all && '--all', !!age && ['--min-age', age]),
    says: (pruned) => pruneSummary('Delete', pruned),
    result: (pruned) => h('ul.checks', pruneSummary('Deleted', pruned)),
  }),
  'registry-login': () => ({
    title: 'Add registry login',
    up: ['images'],
    button: 'Save',
    fields: [
      { id: 'registry', label: 'Registry', needed: true, help: 'Example: ghcr.io' },
      { id: 'user', label: 'Username', needed: true },
      { id: 'password', label: 'Password or token', needed: true, secret: true, help: 'Stored encrypted' },
    ],
    request: ({ registry, user, password }) => ['PUT', one('registries', registry), { user, password }],
    line: ({ registry, user }) => cli('image', 'login', registry, '--cluster', '--username', user),
  }),
  'registry-logout': (registry) => simple(`Remove login for ${registry}`, ['images'], 'member',
    ['DELETE', one('registries', registry)], cli('image', 'logout', registry, '--cluster')),
};
