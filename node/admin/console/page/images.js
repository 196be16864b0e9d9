// Images, from which machines start.
import { T, cli, items, one, seesCluster } from './state.js';
import { acts, age, listing, opens, state } from './parts.js';
import { simple } from './form.js';
import { bytes, familiar, named } from './words.js';
import { registrySection } from './registries.js';

export const images = () => listing('Images', { path: T('images'), list: items(T('images')), line: cli('image', 'list'), acts: [opens('Prune', 'member', ['image-prune']), opens('Pull image', 'deployer', ['image-pull'], 'main')],
  none: ['No images yet', 'Pull one from a registry, or import an archive.', cli('image', 'pull', 'nginx:1.27')], heads: ['Image', 'Source', '#Size', 'Age', '~Architectures', seesCluster() && '~Nodes', ''],
  row: (i) => [i.name, [familiar(i.reference || ''), i.update_available && [' ', state('warn', 'update available')]], bytes(i.size_bytes), age(i.created_ms),
    i.architectures && (i.architectures.available.join(', ') || 'any'), i.nodes?.join(', '),
    acts(opens('Delete', 'member', ['image-delete', i.name]))] }, registrySection());

const nameOf = (v) => named(v.name || v.reference.split('/').at(-1).toLowerCase().replace(/[^a-z0-9]+/g, '-').slice(0, 63).replace(/^-|-$/g, ''));

export const forms = {
  'image-pull': () => ({ title: 'Pull image', up: ['images'], role: 'deployer', button: (v) => `Pull ${v.reference}`,
    fields: [{ id: 'reference', label: 'Image name', needed: true, help: 'Example: nginx:1.27 or ghcr.io/owner/app:2' }, { id: 'name', label: 'Local name', help: 'Optional. Derived from the image name by default' },
      { id: 'user', label: 'Username', help: 'Used only for this pull. Leave empty to use a stored registry login' }, { id: 'password', label: 'Password', secret: true }],
    request: (v) => ['POST', one('images', nameOf(v), '/pull'), { reference: v.reference, ...v.user && { login: { user: v.user, password: v.password } } }],
    line: (v) => cli('image', 'pull', v.reference, '--name', nameOf(v)) }),
  'image-delete': (name) => simple(`Delete ${name}`, ['images'], 'member', ['DELETE', one('images', name)], cli('image', 'delete', name)),
};
