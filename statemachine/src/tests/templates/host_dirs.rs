//! Host directories: placement by offer and namespace, and what they exclude.

use super::*;
use crate::limits::{MAX_HOST_DIR_NAMESPACES, MAX_HOST_DIRS, MAX_HOST_MOUNTS, check_agent, check_create};

fn offer(name: &str, namespaces: &[&str]) -> HostDir {
    HostDir::new(name.parse().unwrap(), namespaces.iter().map(|name| name.parse().unwrap()).collect(), true)
}

fn offering(id: &str, offers: Vec<HostDir>) -> AgentSpec {
    let mut capabilities = Capabilities::new([Capabilities::IMAGES, Capabilities::HOST_DIRS], []);
    capabilities.host_dirs = Some(offers);
    AgentSpec { capabilities: Some(capabilities), ..capable_agent(id, 8) }
}

fn mounting(namespace: &str, name: &str, mounts: &[&str]) -> CreateSandbox {
    let host_mounts = Some(mounts.iter().map(|text| HostMount::parse(text).unwrap()).collect());
    let mut create = with_options(create(name), SandboxOptions { host_mounts, ..SandboxOptions::default() });
    create.spec.template_mut().image = "busybox".into();
    create.spec.name.namespace = namespace.parse().unwrap();
    create
}

fn creating(create: CreateSandbox) -> Command {
    Command::CreateSandbox(Box::new(create))
}

fn two_agents() -> World {
    let mut world = World::new();
    for spec in [
        offering("a1", vec![offer("cache", &["default", "team"]), offer("payroll", &["hr"])]),
        offering("a2", vec![offer("data", &["default"])]),
    ] {
        world.must(Command::RegisterAgent(Box::new(spec)));
    }
    world
}

#[test]
fn a_sandbox_is_placed_only_where_its_namespace_is_offered_the_directory() {
    let mut world = two_agents();
    for (sandbox, mount, agent) in
        [("x", "data:/d", "a2"), ("y", "data/sub:/d", "a2"), ("z", "cache:/c", "a1")]
    {
        world.must(creating(mounting("default", sandbox, &[mount])));
        let placed = world.state.sandbox_named(&name(sandbox)).unwrap();
        assert_eq!(placed.status.agent.as_ref().unwrap().as_str(), agent);
    }
    let mut forged = mounting("team", "forged", &["data:/d"]);
    let options = forged.spec.template_mut().options.as_mut().unwrap();
    options.host_mounts.as_mut().unwrap()[0].namespace = Some(Label::default_name());
    for (create, expected) in [
        (mounting("default", "typo", &["dta:/d"]), "on offer to namespace default: cache, data; start"),
        (mounting("default", "both", &["data:/d", "cache:/c"]), "one agent must offer all"),
        (mounting("other", "box", &["data:/d"]), "on offer to namespace other: none;"),
        (forged, "on offer to namespace team: cache;"),
    ] {
        let rejection = world.rejection(creating(create));
        assert!(rejection.contains(expected) && !rejection.contains("payroll"), "{rejection}");
    }
}

#[test]
fn an_older_cluster_records_no_offers() {
    let spec = offering("a1", vec![offer("data", &["default"])]);
    assert_eq!(*spec.as_recorded(18), spec);
    let older = spec.as_recorded(17);
    assert_eq!(older.effective_capabilities().host_dirs, None);
    assert_eq!(older.disk_bytes, spec.disk_bytes);
}

#[test]
fn conflicts_and_limits_are_rejected() {
    let violation = |mounts: &[&str], change: fn(&mut SharedSpec)| {
        let mut create = mounting("default", "box", mounts);
        change(create.spec.template_mut());
        check_create(&create).err().map_or_default(|all| Rejection::Invalid(all).to_string())
    };
    let one = ["data:/d"];
    assert!(violation(&one, |spec| spec.image.clear()).contains("needs an image"));
    assert!(violation(&one, |spec| spec.runtime_class = Some("qemu".into())).contains("virtual machines"));
    assert!(violation(&one, |spec| spec.options.as_mut().unwrap().nesting = Some(())).contains("nesting"));
    assert!(
        violation(&one, |spec| spec.options.as_mut().unwrap().save_memory = Some(())).contains("save_memory")
    );
    assert!(violation(&["data:/d", "cache:/d/c"], |_| ()).contains("must not contain"));

    let many: Vec<String> = (0..=MAX_HOST_MOUNTS).map(|number| format!("data:/d{number}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    assert_eq!(violation(&many[1..], |_| ()), "");
    assert!(violation(&many, |_| ()).contains("at most 8"));

    let names: Vec<String> = (0..=MAX_HOST_DIR_NAMESPACES).map(|number| format!("n{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let fits = |count, namespaces| check_agent(&offering("a1", vec![offer("d", namespaces); count])).is_ok();
    assert!(fits(MAX_HOST_DIRS, &names[1..]));
    assert!(!fits(MAX_HOST_DIRS + 1, &names[1..]) && !fits(1, &names));
}
