//! Scans of CDI files whose nodes are devices that every host has.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

const KIND: &str = "example.com/gpu";

/// As `nvidia-ctk cdi generate` writes it.
const NVIDIA: &str = r#"---
cdiVersion: 0.7.0
kind: example.com/gpu
devices:
    - name: "0"
      containerEdits: &first
        deviceNodes:
            - path: /dev/nvidia0
              hostPath: /dev/null
        additionalGids: [44, 0]
    - name: 1
      containerEdits:
        deviceNodes:
            - path: /dev/zero
    - name: GPU-aaaa
      containerEdits: *first
    - name: GPU-bbbb
      annotations:
        model: large
      containerEdits:
        env:
        deviceNodes:
            - path: /dev/zero
              fileMode: 0640
              permissions: r
              gid: 44
    - name: all
      containerEdits:
        deviceNodes:
            - path: /dev/nvidia0
              hostPath: /dev/null
            - path: /dev/zero
containerEdits:
    env:
        - NVIDIA_VISIBLE_DEVICES=void
    deviceNodes:
        - path: /dev/nvidiactl
          hostPath: /dev/full
    hooks:
        - hookName: createContainer
          path: /bin/sh
          args: [sh, -c, "true"]
          timeout: 5
    mounts:
        - hostPath: /dev/../dev
          containerPath: /usr/lib/driver
          options: [ro, nosuid, nodev, rbind]
"#;

/// Two directories of CDI files, `etc` and `run`.
struct Host(TempDir);

impl Host {
    fn new() -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        for dir in ["etc", "run"] {
            fs::create_dir(host.0.path().join(dir)).unwrap();
        }
        host
    }

    fn write(&self, path: &str, text: &str) {
        fs::write(self.0.path().join(path), text).unwrap();
    }

    fn scan(&self) -> Inventory {
        let dirs = ["etc", "run", "missing"].map(|dir| self.0.path().join(dir)).into();
        Inventory::scan(&Sources { kinds: vec![KIND.to_owned()], dirs })
    }

    /// The offered names, without their kind.
    fn names(&self) -> Vec<String> {
        self.scan().offer().names.iter().map(|name| name[KIND.len() + 1..].to_owned()).collect()
    }

    fn edits(&self, names: &[&str]) -> Result<Edits, Unavailable> {
        self.scan().edits(&names.iter().map(|name| format!("{KIND}={name}")).collect::<Vec<_>>())
    }

    fn only_error(&self) -> String {
        let mut errors = self.scan().offer().errors;
        assert_eq!(errors.len(), 1, "{errors:?}");
        errors.remove(0)
    }
}

/// A file in JSON, with the paths of each device's nodes.
fn file(devices: &[(&str, &[&str])]) -> String {
    let device = |(name, paths): &(&str, &[&str])| {
        let nodes: Vec<_> = paths.iter().map(|path| json!({ "path": path })).collect();
        json!({ "name": name, "containerEdits": { "deviceNodes": nodes } })
    };
    json!({ "cdiVersion": "1.1.0", "kind": KIND, "devices": devices.iter().map(device).collect::<Vec<_>>() })
        .to_string()
}

/// A file in JSON with the device `x`.
fn file_with(edits: &Value) -> String {
    let devices = json!([{ "name": "x", "containerEdits": edits }]);
    format!("{:#}", json!({ "cdiVersion": "1.1.0", "kind": KIND, "devices": devices })).replace("  ", "\t")
}

#[test]
fn a_gpu_with_three_names_is_offered_once_by_its_uuid() {
    let host = Host::new();
    host.write("etc/nvidia.yaml", NVIDIA);
    assert_eq!(host.scan().offer().errors, [""; 0]);
    assert_eq!(host.names(), ["GPU-aaaa", "GPU-bbbb"]);
    for name in ["0", "all", "other"] {
        assert!(
            host.edits(&[name]).unwrap_err().to_string().contains(&format!("{KIND}={name} is no longer"))
        );
    }
}

#[test]
fn edits_have_the_common_ones_once_and_the_facts_of_the_host() {
    let host = Host::new();
    host.write("etc/nvidia.yaml", NVIDIA);
    let edits = host.edits(&["GPU-aaaa", "GPU-bbbb"]).unwrap();
    assert_eq!(edits.env, ["NVIDIA_VISIBLE_DEVICES=void"]);
    assert_eq!(edits.groups, [44].into());
    let [hook] = &edits.hooks[..] else { panic!("{edits:?}") };
    assert_eq!((hook.stage, hook.timeout_seconds()), (Stage::CreateContainer, Some(5)));
    let [mount] = &edits.mounts[..] else { panic!("{edits:?}") };
    assert_eq!((&*mount.host_path, &*mount.r#type), (Path::new("/dev"), "bind"));
    let [control, first, second] = &edits.nodes[..] else { panic!("{edits:?}") };
    let expected = Node {
        path: "/dev/nvidia0".into(),
        host_path: Some("/dev/null".into()),
        id: NodeId { r#type: NodeType::Char, major: 1, minor: 3 },
        mode: 0o666,
        uid: None,
        gid: None,
        read: true,
        write: true,
        is_exclusive: true,
    };
    assert_eq!(*first, expected);
    assert_eq!((second.mode, second.gid, second.read, second.write), (0o640, Some(44), true, false));
    assert!(!control.is_exclusive);
    assert_eq!(host.edits(&["GPU-aaaa"]).unwrap().nodes, [control.clone(), expected]);
}

#[test]
fn only_a_directory_is_bound_recursively() {
    let host = Host::new();
    let mount = |path: &str| json!({ "hostPath": path, "containerPath": path, "options": ["rbind", "ro"] });
    host.write("etc/a.json", &file_with(&json!({ "mounts": [mount("/bin/sh"), mount("/usr")] })));
    let options: Vec<_> = host.edits(&["x"]).unwrap().mounts.into_iter().map(|mount| mount.options).collect();
    assert_eq!(options, [["ro", "bind"], ["rbind", "ro"]]);
}

#[test]
fn partitions_are_offered_without_their_parent_or_a_combination() {
    let host = Host::new();
    let devices: [(&str, &[&str]); 6] = [
        ("parent", &["/dev/null"]),
        ("0:0", &["/dev/null", "/dev/zero"]),
        ("MIG-a", &["/dev/null", "/dev/zero"]),
        ("MIG-b", &["/dev/null", "/dev/full"]),
        ("whole", &["/dev/random"]),
        ("everything", &["/dev/null", "/dev/zero", "/dev/full", "/dev/random"]),
    ];
    host.write("etc/a.json", &file(&devices));
    assert_eq!(host.names(), ["MIG-a", "MIG-b", "whole"]);
    let nodes = host.edits(&["MIG-a"]).unwrap().nodes;
    assert_eq!(nodes.iter().map(|node| node.is_exclusive).collect::<Vec<_>>(), [false, true]);
}

#[test]
fn a_later_directory_wins_and_a_conflict_within_one_withdraws_the_name() {
    let host = Host::new();
    host.write("etc/a.json", &file(&[("a", &["/dev/missing"]), ("b", &["/dev/zero"])]));
    host.write("run/a.json", &file(&[("a", &["/dev/full"])]));
    host.write("run/ignored.txt", "{");
    assert_eq!(host.scan().offer().errors, [""; 0]);
    assert_eq!(host.edits(&["a"]).unwrap().nodes[0].path, Path::new("/dev/full"));

    host.write("run/b.json", &file(&[("a", &["/dev/null"]), ("c", &["/dev/random"])]));
    assert_eq!(host.names(), ["b", "c"]);
    assert!(host.only_error().contains("run/a.json also defines example.com/gpu=a"));
}

#[test]
fn a_damaged_file_withdraws_only_its_own_devices() {
    let host = Host::new();
    host.write("etc/good.json", &file(&[("good", &["/dev/null"])]));
    host.write("etc/foreign.yaml", "kind: other.com/card\ncdiVersion: 9.0.0");
    let valid = file(&[("x", &["/dev/zero"])]);
    let aliases = (1..12).map(|level| format!("- &a{level} [{}]\n", format!("*a{},", level - 1).repeat(9)));
    for (text, expected) in [
        (String::new(), "it is empty"),
        (valid[..valid.len() - 9].to_owned(), "line 1"),
        (format!("{valid}\n---\n{valid}"), "more than one document"),
        ("[".repeat(100) + &"]".repeat(100), "nested too deeply"),
        (["- &a0 x\n".to_owned()].into_iter().chain(aliases).collect(), "too many values"),
        (" ".repeat(3 << 20), "at most 2 MiB"),
        ("kind: a/b\nkind: a/b".to_owned(), "occurs twice"),
        ("text".to_owned(), "cdiVersion"),
        (valid.replace("1.1.0", "2.0.0"), "from 0.1.0 to 1.1.0"),
        (valid.replace(KIND, "gpu"), "invalid device kind"),
        (file(&[]), "1 to 1024 devices"),
        (file(&[("a b", &["/dev/zero"])]), "not a valid name"),
        (file(&[("x", &["/dev/zero"]), ("x", &["/dev/full"])]), "x occurs twice"),
        (file(&[("x", &[])]), "has no edits"),
        (file(&[("x", &["zero"])]), "must be absolute"),
        (file(&[("x", &["/dev"])]), "not a device node"),
        (file_with(&json!({ "nodes": [] })), "unknown field `nodes`"),
        (file_with(&json!({ "env": ["=1"] })), "NAME=VALUE"),
        (file_with(&json!({ "additionalGids": [-1] })), "additionalGids[0]: \"-1\" is not an integer"),
        (file_with(&json!({ "deviceNodes": [{ "path": "/dev/zero", "type": "b" }] })), "another type"),
        (file_with(&json!({ "deviceNodes": [{ "path": "/dev/zero", "permissions": "x" }] })), "permissions"),
        (file_with(&json!({ "hooks": [{ "hookName": "never", "path": "/bin/sh" }] })), "unknown variant"),
        (
            file_with(&json!({ "hooks": [{ "hookName": "poststop", "path": "/missing" }] })),
            "the hook /missing",
        ),
        (
            file_with(&json!({ "mounts": [{ "hostPath": "/missing", "containerPath": "/a" }] })),
            "source /missing",
        ),
        (file_with(&json!({ "intelRdt": { "closID": "a" } })), "intelRdt is not supported"),
    ] {
        host.write("etc/bad.yaml", &text);
        let error = host.only_error();
        assert!(error.contains("etc/bad.yaml: ") && error.contains(expected), "{expected}: {error}");
        assert_eq!(host.names(), ["good"]);
    }
}

#[test]
fn a_vanished_node_withdraws_its_device_under_all_names() {
    let host = Host::new();
    let node = host.0.path().join("node");
    symlink("/dev/zero", &node).unwrap();
    let path = node.to_str().unwrap();
    host.write("etc/a.json", &file(&[("0", &[path]), ("GPU-a", &[path]), ("1", &["/dev/null"])]));
    assert_eq!(host.names(), ["1", "GPU-a"]);
    fs::remove_file(&node).unwrap();
    assert_eq!(host.names(), ["1"]);
    assert!(host.only_error().contains(&format!("cannot use the device node {path}")));
}

#[test]
fn a_fully_described_node_needs_only_its_device() {
    let host = Host::new();
    let described = |major: u32| {
        file_with(
            &json!({ "deviceNodes": [{ "path": "/dev/inside", "type": "c", "major": major, "minor": 5 }] }),
        )
    };
    host.write("etc/a.json", &described(1));
    let node = host.edits(&["x"]).unwrap().nodes.remove(0);
    assert_eq!((node.id.minor, node.host_path, node.mode), (5, None, 0o666));
    host.write("etc/a.json", &described(4_000));
    assert!(host.edits(&["x"]).is_err());
}

#[test]
fn an_offer_stays_within_the_limits_of_the_protocol() {
    let host = Host::new();
    assert!(host.only_error().contains("has a usable device of the kind example.com/gpu"));
    let device = |number| json!({ "name": number, "containerEdits": { "env": [format!("SEAT={number}")] } });
    let devices: Vec<_> = (0..300).map(device).collect();
    host.write("etc/a.json", &json!({ "cdiVersion": "0.5.0", "kind": KIND, "devices": devices }).to_string());
    assert!(host.only_error().contains("at most 256 devices"));
    for number in 0..20 {
        host.write(&format!("run/{number}.yaml"), &format!("cdiVersion: {}", "é".repeat(600)));
    }
    let offer = host.scan().offer();
    assert_eq!((offer.names.len(), offer.errors.len()), (256, 16));
    assert!(offer.errors.iter().all(|error| error.len() <= 512));
}

#[test]
fn a_kind_is_a_vendor_and_a_class() {
    for kind in ["nvidia.com/gpu", "a/b", "k8s.io/some_class-1"] {
        assert!(check_kind(kind).is_ok(), "{kind}");
    }
    for kind in ["", "gpu", "/dev/nvidia0", "nvidia.com/gpu=0", "nvidia.com/", "1a/b", "a/b/c", "a./b"] {
        assert!(check_kind(kind).is_err(), "{kind}");
    }
}
