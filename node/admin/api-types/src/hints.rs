//! Adapts the `smartnode` commands in an error hint to the user: removes commands that their role forbids, and adds
//! their global options to the rest.
//!
//! A hint is split into clauses at punctuation. By convention, a clause contains the word "operator" if someone else
//! must run its command, and the word "on" (as in "on n2") if the command must run on another host.

const COMMAND_PREFIX: &str = "smartnode ";
const CLAUSE_SEPARATORS: [&str; 5] = ["; or ", "; ", ", or ", ". ", "\n"];
/// Replaces a hint whose clauses were all removed.
const FALLBACK: &str = "ask an operator or your tenant's admin for help";

/// Commands that act within a tenant.
const TENANT_COMMANDS: &str = "alert app budget certificate credit disk domain down events exec export image \
    ingress log-retention logs machine member network projects protect ps run secret service sink snapshot standby \
    up usage volume vpn";
const CLUSTER_COMMANDS: &str =
    "audit backup ca can-i catalog doctor node price site sso status tenant token top ui whoami";
/// Commands that act on this host's daemon.
const HOST_COMMANDS: &str = "init leave recover start stop unit";

/// Commands whose permission is not simply `VERB KIND` for `smartnode KIND VERB`. The first matching prefix applies.
const PERMISSIONS: &str = "\
    backup=backup cluster,budget=update budget,ca retire=rotate ca,doctor=see cluster,domain add=add owned-domain,\
    domain remove=remove owned-domain,down=delete project,events=see event,exec=exec machine,\
    image from-host=create image,leave=stop node,logs=logs machine,node add=create join-token,\
    node demote=promote node,\
    node uncordon=cordon node,node upgrade=drain node,price set=update price,projects=see project,ps=list machine,\
    recover=recover cluster,run --like=run machine,run=create machine,\
    service scale=update service,snapshot list=see volume,\
    snapshot=create volume,sso set=update sso,status=see cluster,stop=stop node,token create --api=create token,\
    token create=create join-token,up=deploy project,usage=see usage,volume clone=create volume,\
    volume copies=update volume,volume grow=update volume,volume restore=import volume,\
    catalog source set=set catalog-source,catalog source delete=delete catalog-source,\
    volume retained restore=restore kept-volume,app secrets list=see app";

/// Global options for the commands in a hint, quoted for a shell. Each is `--NAME VALUE`.
#[derive(Debug, Default)]
pub struct Options {
    pub tenant: Option<String>,
    /// Options that select a cluster and credentials, such as `--context`.
    pub connection: Vec<String>,
    /// Options that select a node on this host, such as `--data-dir`.
    pub paths: Vec<String>,
}

/// A verb and a resource kind, as in `smartnode can-i VERB KIND`.
pub type Permission<'a> = (&'a str, &'a str);

/// Splits a text into clauses, each with the separator before it.
fn clauses(text: &str) -> Vec<(&str, &str)> {
    let (mut found, mut separator, mut start) = (Vec::new(), "", 0);
    for (at, _) in text.char_indices() {
        // `DIR/. ` and `PATH... ` do not end a sentence.
        let next = CLAUSE_SEPARATORS.into_iter().find(|it| text[at..].starts_with(it));
        if let Some(next) = next.filter(|it| at >= start && !(*it == ". " && text[..at].ends_with(['/', '.', ' ']))) {
            found.push((separator, &text[start..at]));
            (separator, start) = (next, at + next.len());
        }
    }
    found.push((separator, &text[start..]));
    found
}

/// The words of the command with which `text` starts, without leading global options.
fn command_words(text: &str) -> Vec<&str> {
    let command = text.split(['`', ',', ')']).next().unwrap_or_default();
    let words: Vec<&str> = command.split(' ').collect();
    let options = words.as_chunks::<2>().0.iter().take_while(|pair| pair[0].starts_with("--")).count();
    words[2 * options..].to_vec()
}

fn is_listed(list: &str, word: &str) -> bool {
    list.split(' ').any(|it| it == word)
}

/// Whether the text has the form "on NODE".
fn is_host_label(text: &str) -> bool {
    text.trim_start().strip_prefix("on ").is_some_and(|node| !node.contains(' '))
}

fn permission(command: &str) -> Option<Permission<'_>> {
    let words = command_words(command);
    for (prefix, permission) in PERMISSIONS.split(',').filter_map(|entry| entry.split_once('=')) {
        if words.starts_with(&command_words(prefix)) {
            return permission.split_once(' ');
        }
    }
    match words[..] {
        [kind, "inspect" | "show" | "status", ..] => Some(("see", kind)),
        [kind, verb, ..] => Some((verb, kind)),
        _ => None,
    }
}

/// Returns the permissions that the commands in a hint need. Commands that do not call the API yield a (verb, kind)
/// pair that matches no real permission.
pub fn permissions(hint: &str) -> Vec<Permission<'_>> {
    let mut needed = Vec::new();
    for (_, clause) in clauses(hint) {
        if !clause.contains("operator") && !clause.contains("--help") {
            needed.extend(clause.split(COMMAND_PREFIX).skip(1).filter_map(permission));
        }
    }
    needed
}

/// Removes the clauses that suggest a command which the reader may not run.
pub fn restrict(hint: &str, is_denied: &dyn Fn(Permission<'_>) -> bool) -> String {
    let mut allowed = String::new();
    for (separator, clause) in clauses(hint) {
        if !permissions(clause).into_iter().any(is_denied) {
            allowed.push_str(if allowed.is_empty() { "" } else { separator });
            allowed.push_str(clause);
        }
    }
    if allowed.is_empty() && !hint.is_empty() { FALLBACK.to_owned() } else { allowed }
}

impl Options {
    /// Adds the options to each command in `text` that needs them and does not have them yet.
    pub fn apply(&self, text: &str) -> String {
        let mut out = String::new();
        for (separator, clause) in clauses(text) {
            let mut parts = clause.split(COMMAND_PREFIX);
            out.extend([separator, parts.next().unwrap_or_default()]);
            for command in parts {
                out.push_str(COMMAND_PREFIX);
                for option in self.for_command(&command_words(command), clause) {
                    if !is_listed(command, option.split(' ').next().unwrap_or_default()) {
                        out.extend([option, " "]);
                    }
                }
                out.push_str(command);
            }
        }
        out
    }

    fn for_command(&self, words: &[&str], clause: &str) -> Vec<&str> {
        let Some(&noun) = words.first().filter(|_| !words.contains(&"--help")) else { return Vec::new() };
        // Join tokens reject `--tenant`.
        let in_tenant = is_listed(TENANT_COMMANDS, noun)
            || (noun == "token" && words.contains(&"--api"))
            || words.starts_with(&["site", "deployments"]);
        let is_local = !is_listed(clause, "on");
        let mut options = Vec::new();
        let connects = in_tenant || (is_local && is_listed(CLUSTER_COMMANDS, noun));
        // "on" alone is not enough here: "pinned on n2: COMMAND" runs on this host.
        let is_remote = clause.contains("run on another node") || clause.split(": ").any(is_host_label);
        if (connects && !is_remote) || (is_local && is_listed(HOST_COMMANDS, noun)) {
            options.extend(self.paths.iter().map(String::as_str));
        }
        // `leave`, `recover` and `stop` act on the node that they connect to. Without the connection options they would
        // affect the wrong node.
        if connects || (is_local && matches!(noun, "leave" | "recover" | "stop")) {
            // In commands that manage sites, `--site` would change the meaning.
            let is_about_sites = matches!(noun, "site" | "standby") || words.contains(&"move");
            let applies = |it: &&String| !(clause.contains("operator") || is_about_sites && it.starts_with("--site "));
            options.extend(self.connection.iter().filter(applies).map(String::as_str));
        }
        options.extend(self.tenant.as_deref().filter(|_| in_tenant));
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_for_another_node_gets_no_local_paths() {
        let options = Options { paths: vec!["--data-dir /srv/n1".into()], ..Options::default() };
        let text = "left (to unpin one, run on another node: smartnode machine update NAME --node none)";
        assert_eq!(options.apply(text), text);
    }

    #[test]
    fn commands_get_the_options_that_they_need() {
        let (connection, paths) = (vec!["--context c".into()], vec!["--data-dir d".into()]);
        let options = Options { tenant: Some("--tenant t".into()), connection, paths };
        for (hint, added) in [
            ("smartnode @token create --api --member anna", "--data-dir d --context c --tenant t "),
            ("run `smartnode @ps`, then `smartnode @up`; or wait", "--data-dir d --context c --tenant t "),
            ("smartnode @--tenant other machine list", "--data-dir d --context c "),
            ("smartnode @token create", "--data-dir d --context c "),
            ("smartnode @start --detach", "--data-dir d "),
            ("on n2: smartnode @start --detach", ""),
            ("failed. Next: on n2: smartnode @events", "--context c --tenant t "),
            ("pinned on n2: smartnode @events", "--data-dir d --context c --tenant t "),
            ("smartnode @machine update --help", ""),
            ("\nupgrade smartnode @to 0.5; or wait. Ü\n", ""),
        ] {
            assert_eq!(options.apply(&hint.replace('@', "")), hint.replace('@', added));
        }
    }

    #[test]
    fn clauses_with_denied_commands_are_removed() {
        let is_denied = |(verb, kind): Permission<'_>| verb != "list" || matches!(kind, "node" | "cluster");
        for (hint, expected) in [
            ("smartnode node list", FALLBACK),
            ("smartnode --tenant t volume grow data 2G", FALLBACK),
            ("choose another name, or delete it: smartnode machine delete web", "choose another name"),
            ("see `smartnode status`; or smartnode machine list", "smartnode machine list"),
            ("ask an operator to run `smartnode sso set`", "ask an operator to run `smartnode sso set`"),
            ("", ""),
        ] {
            assert_eq!(restrict(hint, &is_denied), expected);
        }
    }
}
