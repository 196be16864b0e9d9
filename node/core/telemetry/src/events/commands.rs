//! Builds the message for events whose kind is the name of a ledger command.

use crate::alerts::policies::ACKNOWLEDGED_PREFIX;

/// Phrases for commands whose message cannot be derived from their name. `{}` stands for the target.
const PHRASES: &[(&str, &str)] = &[
    ("abandon-disk", "abandoned the disk of machine {}"),
    ("abort-transfer", "undid the move of {} to another site"),
    ("accept-volume-damage", "accepted the damage to volume {}"),
    ("add-ca", "added a trusted CA"),
    ("allow-builds", "allowed builds for tenant {}"),
    ("allow-shared-nodes", "allowed tenant {} to use shared nodes"),
    ("back-up", "backed up the cluster"),
    ("begin-balancing", "enabled automatic balancing"),
    ("begin-transfer", "stopped {} for a move to another site"),
    ("carry-vpn-client", "moved VPN client {} to another gateway"),
    ("clear-sites", "removed the other sites of {}"),
    ("clear-volume-damage", "marked volume {} as intact"),
    ("commit-transfer", "handed {} over to another site"),
    ("copy-files", "copied files to or from machine {}"),
    ("accept-volume-loss", "accepted the loss of writes to volume {}"),
    ("acknowledge-volume-loss", "acknowledged the lost writes of volume {}"),
    ("cancel-failover", "cancelled the failover of volume {}, because its primary is back"),
    ("create-api-token", "created API token {}"),
    ("create-token", "created join token {}"),
    ("deny-builds", "disallowed builds for tenant {}"),
    ("create-vpn-client", "created VPN client {}"),
    ("dedicate-node", "changed which tenant, if any, node {} is dedicated to"),
    ("delete-acme-dns", "disabled DNS validation of certificates"),
    ("delete-acme-server", "removed the default ACME server"),
    ("delete-sso", "disabled single sign-on"),
    ("delete-vpn-client", "deleted VPN client {}"),
    ("drop-login", "removed the login requirement from {}"),
    ("encrypt-secrets", "encrypted secrets with the new key"),
    ("end-backups", "disabled scheduled backups of {}"),
    ("end-balancing", "disabled automatic balancing"),
    ("exec-in", "ran a command in machine {}"),
    ("force-promotion", "forced the promotion of standby {}"),
    ("forward-port", "forwarded a port of machine {}"),
    ("give-up-certificate", "failed to obtain a certificate for {}"),
    ("hold-feature-level", "held the feature level"),
    ("lose-proof", "can no longer verify the ownership of domain {}"),
    ("mute-alarm", "muted alerts matching {}"),
    ("open-console", "opened the console of machine {}"),
    ("prepare-transfer", "sent the final changes of {}"),
    ("put-acme-account", "registered an ACME account at {}"),
    ("put-dns-challenge", "published a DNS challenge for {}"),
    ("release-feature-level", "released the feature level"),
    ("renew-certificate", "obtained a certificate for {}"),
    ("require-dedicated-nodes", "restricted tenant {} to dedicated nodes"),
    ("require-login", "required a login for {}"),
    ("restore-disk", "restored a quarantined disk to machine {}"),
    ("restore-kept-volume", "restored retained data to volume {}"),
    ("retire-ca", "retired the old CA"),
    ("retry-certificate", "retried the certificate order for {}"),
    ("revoke-api-token", "revoked API token {}"),
    ("revoke-token", "revoked join token {}"),
    ("rotate-ca", "started a CA rotation"),
    ("rotate-secrets", "rotated the encryption key for secrets"),
    ("rotate-service-token", "rotated the token of service {}"),
    ("schedule-backups", "scheduled backups of {}"),
    ("set-acme-dns", "enabled DNS validation of certificates in zone {}"),
    ("set-acme-server", "set the default ACME server to {}"),
    ("set-machine-firewall", "set the firewall rules of machine {}"),
    ("set-network-firewall", "set the firewall rules of network {}"),
    ("set-quota", "set the quota of tenant {}"),
    ("set-routes", "set the routes of network {}"),
    ("set-site-link", "saved the link to site {}"),
    ("set-site-route", "set the sites of domain {}"),
    ("set-sites", "updated the sites of {}"),
    ("set-sso", "configured single sign-on"),
    ("set-standby", "configured the standby of {}"),
    ("set-volume-origin", "recorded the origin of volume {}"),
    ("unmute-alarm", "unmuted alerts matching {}"),
    ("update-labels", "updated the labels of machine {}"),
];

fn past_tense(verb: &str) -> String {
    match verb {
        "put" => "saved".to_owned(),
        "run" => "started".to_owned(),
        "set" => "set".to_owned(),
        "stop" => "stopped".to_owned(),
        _ => format!("{}ed", verb.trim_end_matches('e')),
    }
}

/// Describes a command, as in `root@n1 created machine web`.
pub(super) fn describe(actor: &str, command: &str, target: &str) -> String {
    let actor = if actor == raft_store::command::Actor::SYSTEM_SUBJECT { "the cluster" } else { actor };
    match (command, target.strip_prefix(ACKNOWLEDGED_PREFIX), PHRASES.iter().find(|(name, _)| *name == command)) {
        ("init-cluster", ..) => format!("cluster created on {target}"),
        ("step-down", ..) => format!("{target} stepped down as a voter"),
        ("finish-role-change", ..) => format!("{target} restarted in its new role"),
        ("install-ca", ..) => format!("{target} installed the CA change"),
        ("mute-alarm", Some(key), _) => format!("{actor} acknowledged alert {key}"),
        (.., Some((_, phrase))) => format!("{actor} {}", phrase.replace("{}", target)),
        _ => {
            let (verb, noun) = command.split_once('-').unwrap_or((command, ""));
            format!("{actor} {} {} {target}", past_tense(verb), noun.replace('-', " ")).trim_end().to_owned()
        }
    }
}
