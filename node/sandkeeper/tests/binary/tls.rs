//! The `tls` commands that work on files.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use sandkeeper_transport::tls::Credentials;
use serde_json::Value;

use crate::support::{command, text};

/// Runs the binary in `dir`, checks its exit code, and returns all that it printed.
#[track_caller]
fn run(dir: &Path, line: &str, code: i32) -> String {
    let mut command = command(&line.split(' ').collect::<Vec<_>>());
    let output = command.current_dir(dir).output().expect("the binary starts");
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{line}: {printed}");
    printed
}

#[test]
fn init_writes_private_directories_without_the_root_key() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run(dir, "tls init pki --cluster prod --node a=a.example,10.0.0.1 --node b", 0);
    let shown: Value = serde_json::from_str(&run(dir, "tls show pki/node/a -o json", 0)).unwrap();
    let leaf = &shown["certificates"][0];
    assert_eq!((leaf["identity"].as_str(), leaf["cluster"].as_str()), (Some("node/a"), Some("prod")));
    assert_eq!(leaf["hosts"], serde_json::json!(["a.example", "10.0.0.1"]));

    let read = |path: &str| fs::read(dir.join("pki").join(path)).unwrap();
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(read("node/a/secrets.key"), read("node/b/secrets.key"));
    assert_eq!((mode(&dir.join("pki")), mode(&dir.join("pki/node/a"))), (0o700, 0o700));
    for file in fs::read_dir(dir.join("pki/node/a")).unwrap().map(|entry| entry.unwrap().path()) {
        assert_eq!(mode(&file), 0o600);
        assert_ne!(fs::read(file).unwrap(), read("ca/1/root.key"));
    }
    run(dir, "tls issue pki agent/w", 0);
    assert_eq!(fs::read_dir(dir.join("pki/agent/w")).unwrap().count(), 3);
    assert!(text(&read("admin/admin/client.env")).contains("export SANDKEEPER_KEY_FILE='/"));
}

#[test]
fn mistakes_write_nothing_and_overwrite_no_key() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    for flags in ["--node a=a:7600", "--node a --node a", "--node ../a", "--cluster Prod", "--ttl 0s"] {
        run(dir, &format!("tls init pki {flags}"), 2);
    }
    assert!(!dir.join("pki").exists());
    assert!(run(dir, "tls issue pki agent/w", 1).contains("tls init"));
    run(dir, "tls init pki --node a", 0);
    let key = fs::read(dir.join("pki/node/a/tls.key")).unwrap();
    assert!(run(dir, "tls init pki", 1).contains("is not empty"));
    assert!(run(dir, "tls issue pki node/a", 1).contains("already exists"));
    assert_eq!(fs::read(dir.join("pki/node/a/tls.key")).unwrap(), key);
    run(dir, "tls issue pki user/w", 2);
    run(dir, "tls issue pki agent/w --host w", 2);
    fs::write(dir.join("pki/admin/admin/tls.key"), key).unwrap();
    assert!(run(dir, "tls show pki/admin/admin", 1).contains("does not match"));
}

#[test]
fn each_step_of_a_rotation_trusts_the_certificates_of_the_step_before() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    run(dir, "tls init pki --node a", 0);
    run(dir, "tls issue pki user/team/u", 0);
    let load =
        || ["node/a", "user/team/u"].map(|path| Credentials::load(&dir.join("pki").join(path)).unwrap());
    let first = load();
    let mut before = load();
    for (step, too_early) in [("trust", "issue"), ("issue", "retire"), ("retire", "trust")] {
        run(dir, &format!("tls rotate {too_early} pki"), 1);
        run(dir, &format!("tls rotate {step} pki"), 0);
        let now = load();
        for (old, new) in before.iter().zip(&now) {
            old.verify(&new.certificate_pem()).unwrap();
            new.verify(&old.certificate_pem()).unwrap();
        }
        before = now;
    }
    for (first, last) in first.iter().zip(&before) {
        assert!(last.verify(&first.certificate_pem()).is_err());
        assert_eq!(last.certificate().enrolled, first.certificate().enrolled);
    }
    assert!(!dir.join("pki/ca/1").exists());
    run(dir, "tls issue pki node/b", 0);
    run(dir, "tls show pki/node/b", 0);
}
