use sandkeeper_cli_base::document::to_yaml;
use sandkeeper_cli_base::json::Shown;
use serde_json::json;

use super::*;

fn creates(text: &str) -> Vec<v1::CreateSandboxRequest> {
    batch(text).unwrap_or_else(|error| panic!("{error}")).into_iter().map(|entry| entry.create).collect()
}

fn one(text: &str) -> v1::CreateSandboxRequest {
    let [create] = creates(text).try_into().unwrap();
    create
}

fn error(text: &str) -> String {
    batch(text).map(|entries| entries.len()).unwrap_err().to_string()
}

#[test]
fn every_layout_gives_the_same_requests() {
    let named = |name: &str| v1::CreateSandboxRequest {
        name: name.into(),
        command: vec!["sleep".into(), "1".into()],
        ..Default::default()
    };
    let (a, b) = (r#"{"name": "a", "command": ["sleep", "1"]}"#, r#"{"name": "b", "command": ["sleep", 1]}"#);
    for text in [
        &format!("[{a},\r\n\t{b}]"),
        &format!("{a}{b}\n"),
        &format!("[{a}]\n[{b}]"),
        &format!("[{a}, # a comment\n{b},]"),
        "{name: a, command: [sleep, 1]}\n---\n{name: b, command: [sleep, '1']}",
        "# fleet\r\n---\r\nname: a\r\ncommand:\r\n- sleep\r\n- 1\r\n---\r\n- name: b\r\n  command: [sleep, 1]\r\n---\r\n",
        "- {name: a, command: &c [sleep, !!str 1], image: null}\n- {name: b, command: *c, envs: }",
        "- &a {name: a, command: [sleep, 1]}\n- {name: b, <<: [*a, {command: [other]}]}",
        "x-base: &base {command: [sleep, 1]}\nsandboxes:\n- {<<: *base, name: a}\n- {<<: *base, name: b}",
    ] {
        assert_eq!(creates(text), [named("a"), named("b")], "{text}");
    }
}

#[test]
fn text_arrives_as_it_was_typed() {
    let words = ["1.10", "007", "no", "1e3", "0x1F", "True", "12:30", "2024-01-01", "-0", "1_000", ".inf"];
    assert_eq!(one(&format!("command: [{}]", words.join(", "))).command, words);
    let json = r#"{"args": [1.10,1E+3, -0, true, 12345678901234567890123, "\ud83d\ude00\/"], "name":7}"#;
    let words = ["1.10", "1E+3", "-0", "true", "12345678901234567890123", "\u{1f600}/"];
    assert_eq!(one(&format!("[{json}]")).args, words);
    assert_eq!(line(json).unwrap().create.args, words);
    let envs = one("envs: {1.0: 1.10, null: 'null', E: !!str , S: ' a '}").envs;
    assert_eq!(json!(envs), json!({"1.0": "1.10", "null": "null", "E": "", "S": " a "}));
    assert_eq!(json!(one("env: [A=1, 'B= x=y ']").envs), json!({"A": "1", "B": " x=y "}));
    assert_eq!(one("args:\n- |\n  a\n   b\n- >-\n  c\n  d\n- |\n  e").args, ["a\n b\n", "c d", "e"]);
}

#[test]
fn invalid_yaml_that_the_first_release_accepted_is_still_read() {
    assert_eq!(one("args: [\u{fc}, -, a -, -]").args, ["\u{fc}", "-", "a -", "-"]);
    assert_eq!(one("args: [\n\t'a',# one\n\t'b'# two\n]").args, ["a", "b"]);
    assert_eq!(one("args:\n- |# script\n  a\n").args, ["a\n"]);
    assert!(error("envs:\n  A: 'a'\n\tB: b").starts_with("line 3: invalid YAML"));
}

#[test]
fn short_forms_equal_the_canonical_form() {
    let canonical = one(r#"{"ttl": "600s", "resources": {"cpuMillis": "500", "memory_bytes": 536870912},
        "failurePolicy": "FAILURE_POLICY_AUTO_RECREATE", "mode": 1, "recovery_timeout_seconds": 120,
        "exposed_ports": [80, 443], "host_ports": {"80": 8080}, "read_only_root": true,
        "home": {"sizeBytes": "1073741824", "from_snapshot": "base"}, "disk": {"size_bytes": 2e9},
        "volumes": [{"volume": "data", "path": "/data", "read_only": true}]}"#);
    assert_eq!(
        canonical.resources,
        Some(v1::Resources { cpu_millis: Some(500), memory_bytes: Some(512 << 20) })
    );
    assert_eq!(canonical.home, Some(v1::OwnedVolume { size_bytes: 1 << 30, from_snapshot: "base".into() }));
    assert_eq!(canonical.host_ports, [(80, 8080)].into());
    let common = "ttl: 10m\nfailure_policy: auto-recreate\nmode: FAST\nrecovery_timeout_seconds: 2m\n\
        read_only_root: yes\nhome: {size: 1 GiB, from_snapshot: base}\ndisk: 2GB\nvolumes: ['data:/data:ro']";
    for rest in [
        "resources: {memory: 512Mi, cpu: 500m}\nports: [8080:80, 443]",
        "cpu: 0.5\nresources: {memory_bytes: 512MiB}\nexposed_ports: [0x50, 443.0]\nhost_ports: {80: 8080}",
    ] {
        assert_eq!(one(&format!("{common}\n{rest}")), canonical, "{rest}");
    }
    assert_eq!(one("home: true").home, Some(v1::OwnedVolume::default()));
    assert_eq!(one("home: false").home, None);
}

#[test]
fn errors_name_the_line_the_field_and_the_remedy() {
    for (text, expected) in [
        ("", "line 1: the input describes no sandboxes"),
        ("just text", "line 1: creates[0]: expected a mapping"),
        ("- name: a\n- nmae: b", "line 2: creates[1]: unknown key `nmae`; did you mean `name`?"),
        (
            "[{\"name\": \"a\"},\n {\"resources\":\n  {\"memroy\": 1}}]",
            "line 3: creates[1].resources: unknown key",
        ),
        ("{\"cpu\": 1,\n\"ttl\": 5\n}", "line 2: creates[0].ttl: `5` is not a duration"),
        (
            "readiness: {xyz: 1}",
            "line 1: creates[0].readiness: unknown key `xyz`; expected one of command, tcp",
        ),
        ("network: brigde", "line 1: creates[0].network: `brigde` is not one of none, host, bridge; did you"),
        ("command: sleep 1", "line 1: creates[0].command: expected a list of words"),
        ("command:\n- ls\n- ~", "line 3: creates[0].command[1]: the value is empty or null"),
        ("envs:\n  A: {b}", "line 2: creates[0].envs.A: expected a single value"),
        ("ports: [4294967376]", "line 1: creates[0].ports[0]: `4294967376` is out of range"),
        ("resources: {cpu_millis: 0.5}", "line 1: creates[0].resources.cpu_millis: `0.5` is not a whole"),
        ("memory: 512", "line 1: creates[0].memory: `512` has no unit"),
        ("disk: 20", "line 1: creates[0].disk: `20` has no unit"),
        ("home:", "line 1: creates[0].home: the value is empty"),
        ("home: much", "line 1: creates[0].home: `much` is not a size"),
        ("sandboxes: []\nttl: 1m", "line 2: the key `ttl` is not allowed beside `sandboxes`"),
        ("image: !Ref base", "line 1: this tag is not supported"),
        ("- &a [*a]", "line 1: an alias refers to a value that contains the alias"),
        ("name: a\n  image: b", "line 2: invalid YAML"),
        ("name: a\n\0\nimage: b", "line 2: invalid YAML"),
        ("{\"name\": \"a\"}\nx", "line 2: invalid JSON"),
        ("[{\"args\": [\"a\", // first\n\"b\"]}]", "line 1: invalid JSON"),
        ("[{\"args\": [1 \"b\"]}]", "line 1: invalid JSON"),
    ] {
        assert!(error(text).starts_with(expected), "{text}: {}", error(text));
    }
    assert!(error(&format!("ttl: {}", "x".repeat(100_000))).len() < 1100);
    assert!(line(r#"{"name": "a"} {"name": "b"}"#).is_err());
}

#[test]
fn nothing_is_set_twice() {
    for (text, expected) in [
        ("name: a\nname: b", "line 2: the key `name` occurs twice, first on line 1"),
        (r#"{"envs": {"A": "1", "A": "2"}}"#, "the key `A` occurs twice"),
        ("env: [A=1, A=2]", "env.A: this key occurs twice"),
        ("host_ports: {80: 1, 080: 2}", "this key occurs twice"),
        ("ports: [1:80]\nhost_ports: {80: 2}", "this key occurs twice"),
        ("working_dir: /a\nworkingDir: /b", "`working_dir` on line 1 already sets working_dir"),
        ("env: {A: b}\nenvs: {C: d}", "`env` on line 1 already sets envs"),
        ("resources: {cpu_millis: 1}\ncpu: 2", "already sets resources.cpu_millis"),
        ("home: {size: 1GiB, size_bytes: 5}", "already sets home.size_bytes"),
        ("home: false\nhome_from: base", "`home` on line 1 already sets home.from_snapshot"),
        ("ttl: 1m\nexpire_time: 5", "`expire_time` and `ttl` exclude each other"),
        ("ready_tcp: 80\nready_http: 80", "`http` and `tcp` exclude each other"),
    ] {
        assert!(error(text).contains(expected), "{text}: {}", error(text));
    }
    assert!(line(r#"{"name": "a", "name": "b"}"#).unwrap_err().detail().contains("occurs twice"));
}

#[test]
fn a_printed_sandbox_is_read_as_its_specification() {
    let mount = |volume: &str, kind: v1::VolumeKind| v1::VolumeMount {
        volume: volume.into(),
        path: "/data".into(),
        volume_id: "7".into(),
        kind: kind.into(),
        read_only: false,
    };
    let sandbox = v1::Sandbox {
        sandbox_id: "abc".into(),
        name: "web".into(),
        request_id: "r1".into(),
        mode: v1::Mode::Strong.into(),
        exit_code: Some(1),
        envs: [("A".into(), "no".into())].into(),
        volumes: vec![mount("web.home", v1::VolumeKind::Home), mount("data", v1::VolumeKind::Named)],
        ..Default::default()
    };
    let expected = one("{name: web, env: A=no, home: true, volume: 'data:/data'}");
    let list = v1::ListSandboxesResponse { sandboxes: vec![sandbox.clone()], ..Default::default() };
    let get = v1::GetSandboxResponse {
        header: Some(v1::ResponseHeader::default()),
        sandbox: Some(sandbox),
        may_enter: true,
    };
    for shown in [Shown::new(&get).unwrap(), Shown::new(&list).unwrap()] {
        assert_eq!(one(&to_yaml(&shown).unwrap()), expected);
        let entry = line(&serde_json::to_string(&shown).unwrap()).unwrap();
        assert_eq!(entry.create, expected);
        assert!(entry.warnings[0].contains("web gets an empty home of the default size"));
    }
    assert!(error("sandbox_id: abc\nimag: x").contains("did you mean `image`?"));
}

#[test]
fn gpus_and_devices_fill_one_list() {
    let devices = |text: &str| one(text).options.unwrap().devices;
    assert_eq!(devices("devices: a.test/fpga"), ["a.test/fpga"]);
    assert_eq!(devices("{devices: [a.test/fpga=2], gpus: 1}"), ["a.test/fpga=2", "gpu=1"]);
    assert_eq!(devices("{gpus: 1, options: {devices: [a.test/fpga]}}"), ["gpu=1", "a.test/fpga"]);
    for (text, expected) in [
        ("gpus: all", "`all` is not a count"),
        ("devices: ['/dev/kvm:/dev/kvm']", "is a path"),
        ("options: {devices: [nvidia.com/gpu=all]}", "`all` is not a count"),
        ("{device: gpu, devices: [gpu]}", "already sets options.devices"),
    ] {
        assert!(error(text).contains(expected), "{}", error(text));
    }
}

#[test]
fn a_printed_sandbox_keeps_its_request_for_devices_but_not_its_allocation() {
    let expected = one("{name: web, cpu: 1, gpus: 2}");
    let sandbox = v1::Sandbox {
        sandbox_id: "abc".into(),
        name: "web".into(),
        resources: expected.resources,
        options: expected.options.clone(),
        reservation: Some(v1::Resources { cpu_millis: Some(50), memory_bytes: None }),
        assigned_devices: vec!["nvidia.com/gpu=0".into(), "nvidia.com/gpu=1".into()],
        ..Default::default()
    };
    assert_eq!(one(&to_yaml(&Shown::new(&sandbox).unwrap()).unwrap()), expected);
}

#[test]
fn input_beyond_a_limit_is_rejected_with_the_name_of_the_limit() {
    let aliases = format!("command: [&s {}{}]", "x".repeat(100_000), ", *s".repeat(1000));
    assert!(error(&aliases).contains("alias expansion limit of 32 MiB"));
    let doubling: Vec<_> = (0..30).map(|level| format!("- &a{} [*a{level}, *a{level}]", level + 1)).collect();
    assert!(error(&format!("- &a0 []\n{}", doubling.join("\n"))).contains("value count limit"));
    assert!(error(&format!("[{}0]", "0,".repeat(1_000_000))).contains("value count limit"));
    for deep in ["[".repeat(100_000), format!("a: {}", "[".repeat(100_000)), "- ".repeat(100_000)] {
        assert!(error(&deep).contains("nesting depth limit of 32"), "{}", error(&deep));
    }
    assert_eq!(MAX_BATCH, sandkeeper_statemachine::limits::MAX_BATCH_CREATES);
    assert!(error(&"- {}\n".repeat(MAX_BATCH + 1)).starts_with("line 1001: the input has 1001 sandboxes"));
}

#[test]
fn a_batch_with_more_values_than_a_request_can_hold_is_within_the_limits() {
    // An empty string is the smallest value in a request.
    let text = format!("- &a {{args: [{}]}}\n{}", "'',".repeat(560), "- *a\n".repeat(MAX_BATCH - 1));
    let request = v1::BatchCreateSandboxesRequest { creates: creates(&text), ..Default::default() };
    assert!(prost::Message::encoded_len(&request) > sandkeeper_proto::MAX_MESSAGE_BYTES);
}

#[test]
fn no_error_quotes_a_secret() {
    assert_eq!(one("{name: a, secret-env: [A=1]}").secret_envs["A"], "1");
    for secrets in [
        " hunter2",
        " [=hunter2]",
        "\n  A: !hunter2",
        "\n  A: *hunter2",
        "\n  A: [hunter2]",
        "\n  A: 'hunter2",
    ] {
        let error = error(&format!("name: a\nsecret_envs:{secrets}\n"));
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn a_printed_sandbox_needs_the_values_that_were_withheld() {
    let printed = |rest: &str| format!("{{sandboxId: x, name: a, envs: {{A: ''}}, {rest}}}");
    assert!(error(&printed("envsRedacted: true")).contains("printed for a viewer"));
    assert!(error(&printed("secretEnvNames: [B, C], secret_envs: {B: b}")).contains("has the secret C"));
    let complete = one(&printed("envsRedacted: false, secretEnvNames: [B], secret_envs: {B: b}"));
    assert_eq!(complete.secret_envs["B"], "b");
}

#[test]
fn fuzz_sandbox_files() {
    let samples = [
        "name: a\nttl: 1h 30m\ncpu: 0.5\nmemory: 1.5GiB\ncommand:\n- sh\n- |\n  a\n  b\nenvs: {A: '1'}\n---\nname: b\n",
        "x-base: &b {command: [cat, -]}\nsandboxes:\n- {<<: *b, name: !!str a}# note\n- template: a/b\n",
        "name: a\nport: ['8080:80']\nvolume: ['v:/v:ro']\negress-allow: [a.test]\nidle-timeout: 5m\n",
        r#"[{"name": "a", "args": [1.10, "\ud83d\ude00"], "ttl": "1.5s", "failurePolicy": "auto-recreate"}]"#,
    ];
    test_fuzz::fuzz_text!("sandbox files", samples, |text: &str| {
        assert_eq!(one(&to_yaml(&json!({ "args": [text] })).unwrap()).args, [text]);
        batch(text).is_ok() | line(text).is_ok()
    });
}
