// The compose files of a project's versions, and their differences.
import { S, cli, get, io, one } from './state.js';
import { h, action, command, missing, section } from './parts.js';
import { diffView } from './diff.js';
import { envText } from './words.js';
import { toYaml } from './yaml.js';

/** @typedef {{compose: object, text?: string, variables: Record<string, string>}} VersionFile */
/** @typedef {{name: string, versions: {number: number, worked: boolean, state: string}[]}} Project */

const RESOLVED_NOTE = 'The original file is not stored, so variables and env files are already filled in.';

/** @type {(name: string, number: number | string) => string} */
export const versionPath = (name, number) => one('projects', name, `/versions/${Number(number)}`);
/** @type {(file: VersionFile) => string} */
const textOf = (file) => file.text?.replaceAll('\r\n', '\n') ?? toYaml(file.compose);
/** @type {(project: Project, number: number) => number | undefined} */
const previousNumber = (project, number) => project.versions.findLast((it) => it.number < number)?.number;

/**
 * If the latest version failed or was cancelled, the number of the last one that succeeded.
 * @type {(versions: Project['versions']) => number | undefined}
 */
export const lastGoodNumber = (versions) => (
  ['failed', 'cancelled'].includes(versions.at(-1)?.state) ? versions.findLast((it) => it.worked)?.number : undefined);

/** @type {(name: string, from: number, to: number | string) => unknown} */
export function versionDiff(name, from, to) {
  const [before, after] = [from, to].map((number) => get(versionPath(name, number)));
  if (!before || !after) return missing(versionPath(name, before ? to : from));
  const diffs = before.text && after.text
    ? [
      diffView('Compose file', textOf(before), textOf(after)),
      diffView('Variables', envText(before.variables), envText(after.variables)),
    ]
    : [diffView('Resolved compose file', toYaml(before.compose), toYaml(after.compose))];
  return diffs.some(Boolean) ? diffs : h('p.soft', 'The compose file and its variables are the same.');
}

/** @type {(variables: Record<string, string>) => string} */
export const dotenvText = (variables) => Object.entries(variables)
  .map(([name, value]) => `${name}="${value.replace(/["$\\]/g, '\\$&').replaceAll('\r', '\\r').replaceAll('\n', '\\n')}"\n`).join('');

/** @type {(text: string, name: string) => unknown} */
const download = (text, name) => action(`Download ${name}`, '', () => io.saveText(text, name, 'application/octet-stream'));

/** @type {(project: Project, chosen?: string) => unknown} */
export function fileTab(project, chosen) {
  const number = Number(chosen) || project.versions.at(-1)?.number;
  if (!number) return h('p.soft', 'No compose file is stored. Deploy the project again to store one.');
  const file = get(versionPath(project.name, number));
  if (!file) return missing(versionPath(project.name, number));
  const previous = previousNumber(project, number);
  const variables = envText(file.variables);
  // Browsers do not save a file as `.env`.
  const envFile = `${project.name}.env`;
  return [
    previous && section(`Changes since version ${previous}`, null, versionDiff(project.name, previous, number)),
    section(`Version ${number}`, !file.text && RESOLVED_NOTE, h('div.listing', { tabindex: 0 }, textOf(file))),
    variables && section('Variables', null, h('div.listing', { tabindex: 0 }, variables)),
    h('div.acts', download(textOf(file), 'compose.yaml'), variables && download(dotenvText(file.variables), envFile)),
    command(cli('up', '--project-name', project.name, !!variables && ['--env-file', envFile])),
  ];
}

/**
 * The version that was current when the form opened. Undefined while it loads, and empty if there is none.
 * @param {string} name
 * @returns {{number?: number, compose?: string, variables?: string, help?: string, lastGood?: number,
 *   newer?: number} | undefined}
 */
export function editedVersion(name) {
  const path = one('projects', name);
  const project = get(path, 2e3);
  if (!project) return S.known.get(path)?.problem?.status === 404 ? {} : undefined;
  const number = project.versions.at(-1)?.number;
  if (!number) return {};
  if (!S.form.edited) {
    const file = get(versionPath(name, number));
    if (!file) return undefined;
    const help = file.text ? undefined : RESOLVED_NOTE;
    S.form.edited = { number, compose: textOf(file), variables: envText(file.variables), help, lastGood: lastGoodNumber(project.versions) };
  }
  return { ...S.form.edited, newer: number === S.form.edited.number ? undefined : number };
}

/** @type {(name: string, edited: object, values: {compose: string, variables: string}) => unknown} */
export const editPreview = (name, edited, values) => edited.number && [
  diffView('Compose file', edited.compose, values.compose),
  diffView('Variables', edited.variables, values.variables),
  edited.lastGood && h('div', { role: 'alert' },
    h('h3', `This file is from version ${edited.number}, which did not succeed`),
    h('p.soft', `Changes since version ${edited.lastGood} are deployed again unless you undo them.`),
    versionDiff(name, edited.lastGood, edited.number)),
  edited.newer && h('div', { role: 'alert' },
    h('h3', `Version ${edited.newer} was deployed while you were editing`),
    h('p.soft', `Copy any changes that you need, then select “Overwrite version ${edited.newer}”.`),
    versionDiff(name, edited.number, edited.newer)),
];
