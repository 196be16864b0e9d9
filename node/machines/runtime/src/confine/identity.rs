//! Resolves the user and groups of a machine's process from the machine's own `passwd(5)` and `group(5)`. Pure.

use crate::limits::UIDS_PER_MACHINE;

/// A user and its groups, with the numeric ids used inside the machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    /// Ids of all groups.
    pub groups: Vec<u32>,
    pub home: String,
}

/// The fields of a `passwd(5)` line that are needed here.
struct Account<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

impl<'a> Account<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.split(':');
        let (name, _password) = (fields.next()?, fields.next()?);
        let (uid, gid) = (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
        Some(Account { name, uid, gid, home: fields.nth(1).unwrap_or_default() })
    }
}

struct Group<'a> {
    name: &'a str,
    gid: u32,
    members: &'a str,
}

impl<'a> Group<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.split(':');
        let (name, _password, gid) = (fields.next()?, fields.next()?, fields.next()?.parse().ok()?);
        Some(Group { name, gid, members: fields.next().unwrap_or_default() })
    }
}

impl Identity {
    /// Resolves `spec`: `USER` or `USER:GROUP`, by name or numeric id; empty means root. As in Docker, an explicit
    /// group replaces all supplementary groups, and a numeric id need not be listed in `passwd` or `group`.
    pub(crate) fn resolve(spec: &str, passwd: &str, group: &str) -> Result<Self, IdentityError> {
        let (user, explicit_group) = spec.split_once(':').map_or((spec, None), |(user, group)| (user, Some(group)));
        let user = if user.is_empty() { "0" } else { user };
        let number = user.parse::<u32>().ok();
        let is_match = |account: &Account<'_>| number.map_or(account.name == user, |number| account.uid == number);
        let account = match (passwd.lines().filter_map(Account::parse).find(is_match), number) {
            (Some(account), _) => account,
            (None, Some(uid)) => Account { name: "", uid, gid: 0, home: "/" },
            (None, None) => return Err(IdentityError::UnknownUser { name: user.to_owned() }),
        };
        let groups = || group.lines().filter_map(Group::parse);
        let (gid, extra): (u32, Vec<u32>) = match explicit_group {
            None => {
                let is_member = |group: &Group<'_>| {
                    !account.name.is_empty() && group.members.split(',').any(|member| member == account.name)
                };
                (account.gid, groups().filter(is_member).map(|group| group.gid).collect())
            }
            Some(name) => {
                let by_name = groups().find(|group| group.name == name).map(|group| group.gid);
                let gid = name
                    .parse()
                    .ok()
                    .or(by_name)
                    .ok_or_else(|| IdentityError::UnknownGroup { name: name.to_owned() })?;
                (gid, vec![])
            }
        };
        let mut all = vec![gid];
        all.extend(extra.into_iter().filter(|extra| *extra != gid));
        let home = if account.home.is_empty() { "/" } else { account.home };
        let identity = Identity { uid: account.uid, gid, groups: all, home: home.to_owned() };
        let ids = identity.groups.iter().copied().chain([identity.uid]);
        match ids.into_iter().find(|id| *id >= UIDS_PER_MACHINE) {
            Some(id) => Err(IdentityError::IdTooLarge { spec: spec.to_owned(), id }),
            None => Ok(identity),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum IdentityError {
    #[error("user {name:?} not found in the machine's /etc/passwd; use an existing user or a numeric UID")]
    UnknownUser { name: String },
    #[error("group {name:?} not found in the machine's /etc/group; use an existing group or a numeric GID")]
    UnknownGroup { name: String },
    #[error("invalid id {id} in user {spec:?}: expected 0-{}", UIDS_PER_MACHINE - 1)]
    IdTooLarge { spec: String, id: u32 },
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nbroken\nweb:x:33:34:Web:/srv/web:/bin/false\n";
    const GROUP: &str = "root:x:0:\nweb:x:34:\nssl:x:40:mail,web\nlog:x:41:web\n";

    fn find(spec: &str) -> Result<Identity, IdentityError> {
        Identity::resolve(spec, PASSWD, GROUP)
    }

    fn ids(spec: &str) -> (u32, u32, Vec<u32>, String) {
        let found = find(spec).unwrap();
        (found.uid, found.gid, found.groups, found.home)
    }

    #[test]
    fn users_and_groups_are_found_as_docker_finds_them() {
        let web = (33, 34, vec![34, 40, 41], "/srv/web".to_owned());
        assert_eq!([ids("web"), ids("33")], [web.clone(), web]);
        assert_eq!([ids(""), ids("root"), ids("0")], [0; 3].map(|_| (0, 0, vec![0], "/root".to_owned())));
        assert_eq!(ids("web:ssl"), (33, 40, vec![40], "/srv/web".to_owned()));
        assert_eq!(ids("1000"), (1000, 0, vec![0], "/".to_owned()));
        assert_eq!(ids("1000:1001"), (1000, 1001, vec![1001], "/".to_owned()));
    }

    #[test]
    fn errors_name_the_unknown_user_or_group() {
        assert!(
            find("nobody").unwrap_err().to_string().contains("user \"nobody\" not found in the machine's /etc/passwd")
        );
        assert!(
            find("web:none").unwrap_err().to_string().contains("group \"none\" not found in the machine's /etc/group")
        );
        assert!(find("70000").unwrap_err().to_string().contains("0-65535"));
        assert!(Identity::resolve("", "", "").is_ok(), "an image without any file");
    }
}
