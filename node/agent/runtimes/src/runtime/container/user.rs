//! Resolves a container's user. The image gives a name or a number, and its own files define the names.

use std::path::PathBuf;

use oci_spec::OciSpecError;
use oci_spec::runtime::UserBuilder;
use sandkeeper_agent_base::message_error;

use super::layers::read_file;

message_error! {
    /// The image's files lack the name of a user or a group.
    pub(in crate::runtime) struct UserError;
}

/// A user of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::runtime) struct User {
    pub(in crate::runtime) uid: u32,
    pub(in crate::runtime) gid: u32,
    /// Supplementary groups.
    pub(in crate::runtime) groups: Vec<u32>,
    pub(in crate::runtime) home: String,
}

impl User {
    /// Root, in no other groups.
    pub(in crate::runtime) fn root() -> Self {
        Self { uid: 0, gid: 0, groups: Vec::new(), home: "/root".to_owned() }
    }

    pub(in crate::runtime) fn oci(&self) -> Result<oci_spec::runtime::User, OciSpecError> {
        // Without its primary group here, a process could drop that group by running a setgid program.
        let others = self.groups.iter().copied().filter(|group| *group != self.gid);
        let groups: Vec<u32> = std::iter::once(self.gid).chain(others).collect();
        UserBuilder::default().uid(self.uid).gid(self.gid).additional_gids(groups).build()
    }

    /// Like [`Self::find`], with the files of the image that has these layers. Blocks.
    pub(in crate::runtime) fn of_image(named: &str, layers: &[PathBuf]) -> Result<Self, UserError> {
        Self::find(named, &read_file(layers, "etc/passwd"), &read_file(layers, "etc/group"))
    }

    /// Resolves `USER` or `USER:GROUP`, each a name or a number. `passwd` and `group` are the contents of the image's
    /// files.
    pub(in crate::runtime) fn find(named: &str, passwd: &str, group: &str) -> Result<Self, UserError> {
        let (user, group_named) = named.split_once(':').unwrap_or((named, ""));
        let user = if user.is_empty() { "0" } else { user };
        let entry = passwd.lines().map(fields).find(|line| line[0] == user || line[2] == user);
        let number = |text: &str| text.parse::<u32>().ok();
        // An image without these files still has root.
        let unlisted = |name: &str| if name == "root" { Some(0) } else { number(name) };
        let not_found = |what: &str, name: &str, file: &str| {
            format!("{what} {name:?} was not found in the image's {file}")
        };
        let (uid, name) = match &entry {
            Some(line) => (number(line[2]), line[0]),
            None => (unlisted(user), ""),
        };
        let uid = uid.ok_or_else(|| not_found("user", user, "/etc/passwd"))?;
        let default_home = if uid == 0 { Self::root().home } else { "/".to_owned() };
        let home = entry.as_ref().map_or(default_home, |line| line[5].to_owned());
        if group_named.is_empty() {
            let gid = entry.as_ref().and_then(|line| number(line[3])).unwrap_or(0);
            let has_member =
                |line: &[&str; 7]| !name.is_empty() && line[3].split(',').any(|member| member == name);
            let groups = group.lines().map(fields).filter(has_member).filter_map(|line| number(line[2]));
            return Ok(Self { uid, gid, groups: groups.collect(), home });
        }
        let entry = group.lines().map(fields).find(|line| line[0] == group_named);
        let gid = entry.map_or(unlisted(group_named), |line| number(line[2]));
        let gid = gid.ok_or_else(|| not_found("group", group_named, "/etc/group"))?;
        Ok(Self { uid, gid, groups: Vec::new(), home })
    }
}

/// The colon-separated fields of a line. Missing ones are empty.
fn fields(line: &str) -> [&str; 7] {
    let mut parts = line.split(':');
    std::array::from_fn(|_| parts.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\napp:x:1000:1001:app:/srv:/bin/sh\n";
    const GROUP: &str = "root:x:0:\napp:x:1001:\nstaff:x:50:app,other\n";

    #[test]
    fn users_are_found_by_name_and_number() {
        let find =
            |named: &str| User::find(named, PASSWD, GROUP).map(|user| (user.uid, user.gid, user.groups));
        assert_eq!(find("app"), Ok((1000, 1001, vec![50])));
        assert_eq!(find("1000"), Ok((1000, 1001, vec![50])));
        assert_eq!(find("app:staff"), Ok((1000, 50, vec![])));
        assert_eq!(find("7:8"), Ok((7, 8, vec![])), "numbers need no files");
        assert_eq!(find("7"), Ok((7, 0, vec![])));
        assert!(find("nobody").unwrap_err().reason.contains("user \"nobody\""));
        assert!(find("app:nobody").unwrap_err().reason.contains("group \"nobody\""));
        assert_eq!(User::find("app", PASSWD, GROUP).unwrap().home, "/srv");
        assert_eq!(User::find("0", PASSWD, GROUP).unwrap(), User::root());
        assert_eq!(User::find("", "", "").unwrap(), User::root());
        assert_eq!(User::find("", PASSWD, "wheel:x:10:root").unwrap().groups, [10]);
    }
}
