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

/** The reverse of `bound`: D1 returns bytes as a list of numbers. */
const unbound = (value) => (typeof value === "object" && value !== null ? [...Uint8Array.fromBase64(value.base64)] : value);

/** Sends a question. The error is created before the answer, so that its stack names the line of the app that has asked. */
async function ask(question) {
  const error = new Error("");
  const told = JSON.parse(await answered(native.askDatabase(JSON.stringify(question)), "env.DB"));
  if (told.error === undefined) return told;
  error.message = `D1_ERROR: ${told.error}`;
  error.cause = new Error(told.error);
  throw error;
}

const shaped = ({ columns, rows, meta }) => ({
  success: true,
  meta,
  results: rows.map((row) => Object.fromEntries(row.map((value, at) => [columns[at], unbound(value)]))),
});

let plain;

class D1PreparedStatement {
  #sql;
  #values;

  static {
    plain = (statement) => ({ sql: statement.#sql, values: statement.#values });
  }

  constructor(sql, values) {
    this.#sql = sql;
    this.#values = values;
  }

  bind(...values) {
    return new D1PreparedStatement(this.#sql, values.map(bound));
  }
  async all() {
    return shaped((await ask({ query: [plain(this)] }))[0]);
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
    const [{ columns, rows }] = await ask({ query: [plain(this)] });
    const values = rows.map((row) => row.map(unbound));
    return options?.columnNames ? [columns, ...values] : values;
  }
}

export class D1Database {
  prepare(sql) {
    return new D1PreparedStatement(text(sql), []);
  }
  async batch(statements) {
    return (await ask({ query: Array.from(statements, plain) })).map(shaped);
  }
  async exec(sql) {
    return ask({ exec: text(sql) });
  }
  /** A session must see its own writes. Here every query sees all writes, so a session is the database itself. */
  withSession() {
    return this;
  }
  getBookmark() {
    return null;
  }
}
