// Prints a resolved compose file as YAML.

/** @type {(value: unknown) => boolean} */
const isBlock = (value) => value !== null && typeof value === 'object' && Object.keys(value).length > 0;

/** @type {(value: unknown) => string} */
function scalar(value) {
  const isPlain = typeof value === 'string'
    && /^[a-z/][\w./@-]*(:[\w./@-]+)*$/i.test(value)
    && !/^(true|false|null|yes|no|on|off|y|n)$/i.test(value);
  return isPlain ? value : JSON.stringify(value);
}

/** @type {(value: unknown) => string[]} */
function toLines(value) {
  if (!isBlock(value)) return [scalar(value)];
  if (Array.isArray(value)) {
    return value.flatMap((item) => toLines(item).map((line, at) => `${at ? ' ' : '-'} ${line}`));
  }
  return Object.entries(value).flatMap(([key, item]) => {
    if (!isBlock(item)) return [`${scalar(key)}: ${scalar(item)}`];
    return [`${scalar(key)}:`, ...toLines(item).map((line) => `  ${line}`)];
  });
}

/** @type {(value: unknown) => string} */
export const toYaml = (value) => `${toLines(value).join('\n')}\n`;
