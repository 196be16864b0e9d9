export const render = (title, path) => `<h1>${title} ${path}</h1>`;
