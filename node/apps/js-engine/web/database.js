// env.DB: a SQLite database in the shape of Cloudflare's D1.
import { bytesOf, native, packed, text } from "smartnode:native";
import { answered } from "smartnode:fetch";

const isByte = (value) => Number.isInteger(value) && value >= 0 && value <= 255;

/** Converts a value for the native functions. Bytes become an object with their base64. */
function bound(value) {
  if (typeof value === "string") return text(value);
  if (value === null || typeof value === "number" || typeof value === "boolean") return value;
  const bytes = Array.isArray(value) && value.every(isByte) ? new Uint8Array(value) : bytesOf(value);
  if (bytes !== undefined) return { base64: packed(bytes) };
  throw new Error(`D1_TYPE_ERROR: Type '${typeof value}' not supported for value '${String(value)}'`);
}

/** Sends a question. The error is created before the answer, so that its stack names the line of the app that has asked. */
async function ask(binding, question) {
  const error = new Error("");
  const told = JSON.parse(await answered(native.askDatabase(binding, JSON.stringify(question)), `env.${binding}`));
  if (told.error === undefined) return told;
  error.message = `D1_ERROR: ${told.error}`;
  error.cause = new Error(told.error);
  throw error;
}

const shaped = ({ columns, rows, meta }) => ({
  success: true,
  meta,
  results: rows.map((row) => Object.fromEntries(row.map((value, at) => [columns[at], value]))),
});

let plain;

class D1PreparedStatement {
  #binding;
  #sql;
  #values;

  static {
    plain = (statement) => ({ sql: statement.#sql, params: statement.#values });
  }

  constructor(binding, sql, values) {
    this.#binding = binding;
    this.#sql = sql;
    this.#values = values;
  }

  bind(...values) {
    return new D1PreparedStatement(this.#binding, this.#sql, values.map(bound));
  }
  async all() {
    return shaped((await ask(this.#binding, { query: [plain(this)] }))[0]);
  }
  async run() {
    return this.all();
  }
  async first(column) {
    const [row = null] = (await this.all()).results;
    if (column === undefined || row === null) return row;
    if (!Object.hasOwn(row, column)) throw new Error(`D1_COLUMN_NOTFOUND: Column not found (${column})`);
    return row[column];
  }
  async raw(options) {
    const [{ columns, rows }] = await ask(this.#binding, { query: [plain(this)] });
    return options?.columnNames ? [columns, ...rows] : rows;
  }
}

export class D1Database {
  #binding;

  constructor(binding) {
    this.#binding = binding;
  }

  prepare(sql) {
    return new D1PreparedStatement(this.#binding, text(sql), []);
  }
  async batch(statements) {
    return (await ask(this.#binding, { query: Array.from(statements, plain) })).map(shaped);
  }
  async exec(sql) {
    return ask(this.#binding, { exec: text(sql) });
  }
  /** A session must see its own writes. Here every query sees all writes, so a session is the database itself. */
  withSession() {
    return this;
  }
  getBookmark() {
    return null;
  }
}
