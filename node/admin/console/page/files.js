// Reads the files of a project that were dropped or chosen.
import { Mistake, bytes } from './words.js';

const BYTES_MAX = 2 << 20, FILES_MAX = 1000;
const NAMES = ['compose.yaml', 'compose.yml', 'docker-compose.yaml', 'docker-compose.yml'];
const LARGE = `Uploads are limited to ${FILES_MAX} files and ${bytes(BYTES_MAX)}. For a larger project, run smartnode up in its directory.`;

// Text as editors save it: UTF-8, or UTF-16 with its mark.
export function text(name, content) {
  const encoding = { 'ff fe': 'utf-16le', 'fe ff': 'utf-16be' }[[...content.slice(0, 2)].map((b) => b.toString(16)).join(' ')] || 'utf-8';
  try {
    return new TextDecoder(encoding, { fatal: true }).decode(content).replace(/\r\n?/g, '\n');
  } catch { throw new Mistake(`${name} is neither UTF-8 nor UTF-16: save it as UTF-8`); }
}

// The variables of a .env file, as the form shows them.
function variables(content) {
  const value = (raw) => (/^"(?:[^"\\]|\\.)*"/.exec(raw)?.[0] ?? /^'([^']*)'/.exec(raw)?.[1] ?? raw.replace(/\s+#.*/, '').trim());
  return content.split('\n').map((line) => /^\s*(?:export\s+)?([\w.-]+)\s*=\s*(.*)$/.exec(line)).filter(Boolean).map(([, k, v]) => `${k}=${value(v)}`).join('\n');
}

async function walk(entry, path, found) {
  if (found.length > FILES_MAX) throw new Mistake(LARGE);
  if (entry.isFile) return found.push([path, await new Promise((done, failed) => entry.file(done, failed))]);
  for (const reader = entry.createReader(); ;) {
    const some = await new Promise((done, failed) => reader.readEntries(done, failed));
    if (!some.length) return undefined;
    for (const inner of some) if (!['.git', 'node_modules'].includes(inner.name)) await walk(inner, `${path && `${path}/`}${inner.name}`, found);
  }
}

// The values of the form `project-up`, from a drop or a file field.
export async function project({ items = [], files }) {
  const entries = [...items].map((item) => item.webkitGetAsEntry()).filter(Boolean), found = entries.length ? [] : [...files].map((file) => [file.name, file]);
  const folder = entries.length === 1 && entries[0].isDirectory ? entries[0].name : '';
  for (const entry of entries) await walk(entry, folder ? '' : entry.name, found);
  if (found.reduce((sum, [, file]) => sum + file.size, 0) > BYTES_MAX) throw new Mistake(LARGE);
  const all = new Map(await Promise.all(found.map(async ([path, file]) => [path, new Uint8Array(await file.arrayBuffer())])));
  const paths = [...all.keys()], main = NAMES.map((name) => paths.find((path) => path.toLowerCase() === name)).find(Boolean)
    || (paths.length === 1 ? paths[0] : paths.find((path) => /^[^/]+\.ya?ml$/i.test(path)));
  if (!main) throw new Mistake('No compose.yaml found in the selected files');
  const compose = text(main, all.get(main)), name = /^name:\s*["']?([a-z0-9][\w-]*)/m.exec(compose)?.[1] || folder.toLowerCase().replace(/[^\w-]/g, '');
  all.delete(main);
  const encoded = (content) => ({ base64: true, content: btoa(Array.from(content, (b) => String.fromCharCode(b)).join('')) });
  return { compose, file: main, ...name && { name }, ...all.has('.env') && { variables: variables(text('.env', all.get('.env'))) },
    files: Object.fromEntries([...all].map(([path, content]) => [path, encoded(content)])) };
}
