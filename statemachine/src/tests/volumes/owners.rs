//! Volumes in a private namespace.

use super::memory_snapshots::{define, template_spec};
use super::*;

fn private_cluster() -> World {
    let mut world = cluster();
    let command = PeopleCommand::SetPrivate { namespace: Label::default_name(), is_private: true };
    world.must(Command::Access(Box::new(AccessCommand::People(command))));
    world
}

fn user(name: &str) -> Principal {
    Principal {
        name: name.into(),
        credential: Credential::Certificate {
            identity: format!("user/default/{name}").into(),
            enrolled: START,
        },
        role: Role::User,
        namespace: Some(Label::default_name()),
        grants: Grants::ALL,
        on_behalf_of: None,
        subject: None,
        acts_for: None,
    }
}

#[test]
fn a_warm_instance_does_not_open_a_snapshot_to_colleagues() {
    let mut world = private_cluster();
    let ann = user("ann");
    world.call(&ann, make(with_home("source"))).unwrap();
    world.hear("source", running());
    world.upload("source.home", "private");
    world.call(&ann, create_snapshot("base", "source.home", None)).unwrap();
    let mut spec = template_spec(SandboxOptions::default());
    spec.instance.home.as_mut().unwrap().from = Some(label("base"));
    world.call(&ann, define(spec, 1)).unwrap();
    world.run_housekeeping();
    let warm = world.state.sandboxes().find(|one| one.spec.template.is_warm()).unwrap();
    let home = format!("{}.home", warm.spec.name.name);
    let refusal = world.call(&user("bob"), create_snapshot("copy", &home, None)).unwrap_err();
    assert_eq!(refusal.code(), "VOLUME_NOT_FOUND");
    world.call(&ann, create_snapshot("copy", &home, None)).unwrap();
}

#[test]
fn a_volume_without_an_owner_does_not_name_a_colleagues_sandbox() {
    let mut world = private_cluster();
    world.must(create_volume("data", Some(GIB), None));
    world.call(&user("ann"), make(with_mount("hidden", "data", "/data"))).unwrap();
    let refusal = world.call(&user("bob"), make(with_mount("other", "data", "/data"))).unwrap_err();
    assert_eq!(refusal.to_string(), "somebody else's sandbox holds volume default/data");
}
