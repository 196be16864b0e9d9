// Runs the checks of ../bindings under Miniflare. Usage: node run.mjs DIRECTORY, where Miniflare is installed.
import { readFileSync, readdirSync } from "node:fs";
import { createRequire } from "node:module";
import path from "node:path";

const { Miniflare, convertV4MiniflareOptions } = createRequire(path.resolve(process.argv[2], "package.json"))("miniflare");
const project = path.resolve(import.meta.dirname, "../bindings");
const filesIn = (folder) => readdirSync(path.join(project, folder)).toSorted().map((name) => path.join(project, folder, name));

/** The file has comments only on lines of their own, and no comma before a bracket within a string. */
function readConfig() {
  const text = readFileSync(path.join(project, "wrangler.jsonc"), "utf8");
  return JSON.parse(text.replaceAll(/^\s*\/\/.*$/gm, "").replaceAll(/,(\s*[}\]])/g, "$1"));
}

/** Miniflare does not read wrangler files. */
function options(config) {
  const by = (key, entries, convert) => Object.fromEntries(entries.map((entry) => [entry[key], convert(entry)]));
  return {
    name: config.name,
    modulesRoot: project,
    modules: [path.join(project, config.main), ...filesIn("checks")].map((file) => ({ type: "ESModule", path: file })),
    compatibilityDate: config.compatibility_date,
    compatibilityFlags: config.compatibility_flags,
    bindings: { RUNTIME: "miniflare" },
    assets: {
      directory: path.join(project, config.assets.directory),
      binding: config.assets.binding,
      routerConfig: { has_user_worker: true },
      assetConfig: { not_found_handling: config.assets.not_found_handling },
    },
    kvNamespaces: by("binding", config.kv_namespaces, ({ id }) => id),
    d1Databases: by("binding", config.d1_databases, ({ database_id }) => database_id),
    r2Buckets: by("binding", config.r2_buckets, ({ bucket_name }) => bucket_name),
    durableObjects: by("name", config.durable_objects.bindings, ({ class_name }) => ({ className: class_name, useSQLite: true })),
    serviceBindings: by("binding", config.services, ({ service, entrypoint }) => ({ name: service, entrypoint })),
    hyperdrives: by("binding", config.hyperdrive, ({ localConnectionString }) => localConnectionString),
    ratelimits: by("name", config.ratelimits, ({ namespace_id, simple }) => ({ namespace_id, simple })),
    versionMetadata: config.version_metadata.binding,
    queueProducers: by("binding", config.queues.producers, ({ queue }) => queue),
    queueConsumers: by("queue", config.queues.consumers, (consumer) => ({
      maxBatchSize: consumer.max_batch_size,
      maxBatchTimeout: consumer.max_batch_timeout,
      maxRetries: consumer.max_retries,
      deadLetterQueue: consumer.dead_letter_queue,
    })),
    // These three keep Miniflare and the checks from sending any request to another host.
    cf: false,
    telemetry: { enabled: false },
    outboundService: () => new Response("the checks must not use the network", { status: 502 }),
    host: "127.0.0.1",
  };
}

/** Applies and records the migrations, which is wrangler's job. */
async function migrate(database) {
  await database.exec("CREATE TABLE d1_migrations (id INTEGER PRIMARY KEY, name TEXT)");
  for (const file of filesIn("migrations")) {
    await database.prepare(readFileSync(file, "utf8")).run();
    await database.prepare("INSERT INTO d1_migrations (name) VALUES (?)").bind(path.basename(file)).run();
  }
}

const miniflare = new Miniflare(convertV4MiniflareOptions(options(readConfig())));
try {
  await migrate(await miniflare.getD1Database("DB"));
  for (const file of filesIn("checks")) {
    const suite = path.basename(file, ".js");
    const response = await miniflare.dispatchFetch(`http://localhost/checks/${suite}`);
    const report = await response.text();
    process.stdout.write(`--- ${suite}\n${report}`);
    if (!response.ok || !report.startsWith("ok ")) process.exitCode = 1;
  }
} finally {
  await miniflare.dispose();
}
