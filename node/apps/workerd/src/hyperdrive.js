// The Hyperdrive binding. Drivers connect to the database itself, so the rules for all outgoing connections apply.
// workerd's own binding would bypass those rules, and needs the password in the configuration file.
import sockets from "cloudflare-internal:sockets";

/** @param {{ url: string, needsTls: boolean }} env The supervisor has checked the URL. */
export default function createHyperdrive(env) {
  const url = new URL(env.url);
  const isMysql = url.protocol === "mysql:";
  url.port ||= isMysql ? "3306" : "5432";
  if (env.needsTls) {
    // mysql2 ignores `ssl-mode`, and reads `ssl` as JSON.
    const options = isMysql ? `ssl-mode=required&ssl=${encodeURIComponent("{}")}` : "sslmode=require";
    url.search += url.search === "" ? options : `&${options}`;
  } else if (url.search === "") {
    url.search = isMysql ? "ssl-mode=disabled" : "sslmode=disable";
  }
  return {
    connectionString: url.href,
    host: url.hostname.replace(/^\[(.*)\]$/, "$1"),
    port: Number(url.port),
    user: decodeURIComponent(url.username),
    password: decodeURIComponent(url.password),
    database: decodeURIComponent(url.pathname.slice(1)),
    connect: () => sockets.connect(url.host),
  };
}
