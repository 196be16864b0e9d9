// Parts of the forms that create a project.
import { S, T, change, io, items, may, one, refusal } from './state.js';
import { h, action, acts, answer, tabs, told } from './parts.js';
import { Mistake } from './words.js';

const ORIGINS = { 'project-git': 'Git repository', 'project-catalog': 'Catalog', 'project-up': 'Compose file' };
const OWNERS = [['projects', 'A project'], ['apps', 'An app'], ['git-sources', 'A git source']];

export const originTabs = () => tabs(['do'], ORIGINS, S.path[1]);

/**
 * A function that throws if a name is taken. Undefined while the names load.
 * @returns {((name: string) => void) | undefined}
 */
export function nameCheck() {
  const lists = OWNERS.map(([kind, label]) => ({ label, list: items(T(kind)) }));
  if (!lists.every((it) => it.list)) return undefined;
  return (name) => {
    const owner = lists.find(({ list }) => list.some((it) => it.name === name));
    if (owner) throw new Mistake(`${owner.label} named ${name} already exists. Choose another name. To deploy that one from git, use its Source tab.`);
  };
}

/**
 * A button that removes an obstacle without leaving the form, which is then validated again.
 * @type {(label: string, role: string, request: [method: string, path: string, body?: object]) => unknown}
 */
export function remedy(label, role, request) {
  const { form } = S;
  const send = async () => {
    const problem = await io.act(request);
    change(() => Object.assign(form, { remedy: { label, problem }, rehearsal: problem ? form.rehearsal : null }));
  };
  const problem = form.remedy?.label === label && form.remedy.problem;
  return [problem && h('div', { role: 'alert' }, answer('warn', told(problem))), acts(action(label, '', send, refusal(role)))];
}

/** @type {(problem: {code: string} | undefined, host: string) => unknown} */
export const domainRemedy = (problem, host) => problem?.code === 'unproven' && [
  h('p.soft', may('operator') ? `Add the domain to tenant ${S.tenant}.`
    : 'Add the domain to get a verification code. Publish the code, and then add the domain again.'),
  remedy(`Add domain ${host}`, 'member', ['PUT', one('owned-domains', host)]),
];
