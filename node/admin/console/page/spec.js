// The fields of a machine's spec in forms, for machines and services alike. Each knows its flag and its part of the request.
import { S, T, items } from './state.js';
import { link } from './parts.js';
import { env, envText, exact, familiar, millis, named, port, portText, size, split, words } from './words.js';
import { placementFields } from './placement.js';
import { routeList } from './routes.js';

const each = (flag, list) => list.map((value) => [flag, value]);
const NEW = { image: '', cpu_millis: 100, memory_bytes: 64 << 20 };

// Undefined until the tenant's images are known.
export function fields(had) {
  const images = items(T('images')), spec = had || NEW, value = (text) => (had ? { now: text } : { start: text });
  if (!images) return undefined;
  const list = images.map((image) => [image.name, image.reference ? familiar(image.reference) : image.name]);
  if (!images.some((image) => image.name === spec.image)) list.unshift([spec.image, spec.image || 'Select an image']);
  const variables = (text) => {
    const [old, now] = [env(S.form.before?.env || ''), env(text)];
    return [...[...now].filter(([k, v]) => old.get(k) !== v), ...[...old.keys()].filter((k) => !now.has(k)).map((k) => [k, null])];
  };
  return [
    { id: 'image', label: 'Image', needed: true, list, help: link(['do', 'image-pull'], 'Pull another image'), ...value(spec.image), flag: (v) => ['--image', v], put: (v) => ({ image: v }) },
    { id: 'cpu', label: 'CPU', help: 'Guaranteed cores. The machine can use more when they are idle', ...value(String(spec.cpu_millis / 1000)), flag: (v) => ['--cpu', v], put: (v) => ({ cpu_millis: millis(v) }) },
    { id: 'memory', label: 'Memory', help: 'Guaranteed memory', ...value(exact(spec.memory_bytes)), flag: (v) => ['--memory', exact(size(v))], put: (v) => ({ memory_bytes: size(v) }) },
    { id: 'limit', label: 'Memory limit', help: 'A machine that exceeds it is killed. Leave empty for the default', ...value(spec.burst_memory_bytes ? exact(spec.burst_memory_bytes) : ''),
      flag: (v) => ['--burst-memory', v ? exact(size(v)) : 'none'], put: (v) => ({ burst_memory_bytes: v ? size(v) : null }) },
    { id: 'publish', label: 'Ports', help: 'Published on every node. Example: 8080:80', ...value((spec.publish || []).map(portText).join(' ')),
      flag: (v) => (v ? each('--publish', words(v)) : ['--set', 'publish=null']), put: (v) => ({ publish: words(v).map(port) }) },
    { id: 'domains', label: 'Domains', help: 'One per line. Example: shop.example.org=8080 sticky', area: 2, ...value((spec.domains || []).join('\n')),
      flag: (v) => each('--domain', routeList(v.trim() || 'none')), put: (v) => ({ domains: routeList(v) }) },
    { id: 'env', label: 'Variables', help: 'KEY=value, one per line', area: 5, ...value(envText(spec.env)),
      flag: (v) => variables(v).map(([k, to]) => (to == null ? ['--remove-env', k] : ['--env', `${k}=${to}`])), put: (v) => ({ env: Object.fromEntries(variables(v)) }) },
    ...placementFields(had),
    ...had ? [] : [
      { id: 'volumes', label: 'Volumes', help: 'Example: data:/var/lib/data. Missing volumes are created', flag: (v) => each('--volume', words(v)), put: (v) => ({ volumes: words(v) }) },
      { id: 'command', label: 'Command', help: 'Overrides the default command of the image', flag: (v) => ['--', split(v)], put: (v) => ({ command: split(v) }) }]];
}

export const nameField = { id: 'name', label: 'Name', needed: true };
export const filled = (all, values) => all.filter((f) => f.put && values[f.id] !== '');
export const flags = (chosen, values) => chosen.filter((f) => f.put).map((f) => f.flag(values[f.id]));
export const patch = (chosen, values) => Object.assign({}, ...chosen.filter((f) => f.put).map((f) => f.put(values[f.id])));
// The name and the spec of something new, in the tenant's default network.
export const fresh = (all, values) => [named(values.name), { networks: [{ network: 'default' }], ...patch(filled(all, values), values) }];
