// Secrets, which machines find as files. No answer has their values.
import { T, cli, items, one } from './state.js';
import { acts, age, listing, opens } from './parts.js';
import { simple } from './form.js';

export const secrets = () => listing('Secrets', { path: T('secrets'), list: items(T('secrets')), line: cli('secret', 'list'), acts: opens('New secret', 'member', ['secret-set'], 'main'),
  none: ['No secrets yet', 'Secrets are mounted into machines as files in /run/secrets.', cli('secret', 'set', 'db-password', 'FILE')], heads: ['Secret', '#Version', 'Updated', '~Used by', ''],
  row: (s) => [s.name, s.version, age(s.changed_ms, ' ago'), s.used_by.slice(0, 10).join(', '), acts(s.used_by.length > 0 && opens('Apply', 'member', ['secret-apply', s.name]), opens('Update', 'member', ['secret-set', s.name]), opens('Delete', 'member', ['secret-delete', s.name]))] });

export const forms = {
  'secret-delete': (name) => simple(`Delete ${name}`, ['secrets'], 'member', ['DELETE', one('secrets', name)], cli('secret', 'delete', name), { confirm: name }),
};
