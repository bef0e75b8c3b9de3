use clap::Parser;
use sandkeeper_control::storage::identity::NodeIdentity;

use super::*;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    args: ServerArgs,
}

fn resolved(line: &[&str]) -> Result<Config, CliError> {
    let Line { args } = Line::try_parse_from([&["server"], line].concat()).unwrap();
    resolve(args).map(|resolved| resolved.config)
}

fn file(text: &str) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("server.toml");
    std::fs::write(&path, text).unwrap();
    let path = path.to_str().unwrap().to_owned();
    (dir, path)
}

fn message(error: &CliError) -> String {
    match error {
        CliError::Failed(error) => format!("{error:#}"),
        CliError::Usage(message) => message.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn flags_override_the_file_and_the_file_overrides_defaults() {
    let (dir, path) = file(
        "name = 'from-file'\ndata_dir = 'data'\nlost_after = '3s'\nelection_ms = 900\n\
         join = ['a:1', 'b:2']\nsnapshot_log_bytes = '1MiB'\ncatch_up_entries = 9\n\
         disk_low_water = '2GiB'\n[history]\nretain_entries = 7\nretain_bytes = '3GiB'\n",
    );
    let config = resolved(&["--config", &path, "--name", "from-flag"]).unwrap();
    assert_eq!(config.name, "from-flag");
    assert_eq!(config.data_dir, dir.path().join("data"), "relative to the file");
    assert_eq!(config.lost_after, Duration::from_secs(3));
    assert_eq!(config.election, Duration::from_millis(900));
    assert_eq!(config.join, ["a:1", "b:2"]);
    assert_eq!((config.snapshot_log_bytes, config.history_retain_entries), (1 << 20, 7));
    assert_eq!(config.history_retain_bytes, 3 << 30);
    assert_eq!(config.catch_up_entries, 9);
    assert_eq!(config.disk_low_water, Some(2 << 30));
    let config = resolved(&["--config", &path, "--disk-low-water", "1000000"]).unwrap();
    assert_eq!(config.disk_low_water, Some(1_000_000));
    assert_eq!(config.orphan_grace, config::DEFAULT_ORPHAN_GRACE);
}

#[test]
fn mistakes_in_the_file_name_the_file_the_key_and_what_was_expected() {
    let (_dir, path) = file("nam = 'x'\n");
    let error = message(&resolved(&["--config", &path]).unwrap_err());
    assert!(error.contains("server.toml:1: key `nam`: unknown key; did you mean `name`?"), "{error}");
    let (_dir, path) = file("[history]\nretain = 1\n");
    let error = message(&resolved(&["--config", &path]).unwrap_err());
    assert!(
        error.contains(
            "server.toml:2: key `history.retain`: unknown key; did you mean `history.retain_bytes`?"
        ),
        "{error}"
    );
    assert!(
        message(&resolved(&["--data-dir", "d", "--lost-after", "1s"]).unwrap_err()).contains("at least 2s")
    );
    let (_dir, path) = file("lost_after = 'soon'\n");
    let error = message(&resolved(&["--config", &path]).unwrap_err());
    assert!(error.contains("key `lost_after`: `soon` is not a duration"), "{error}");
    let (_dir, path) = file("bootstrap_expect = 'three'\n");
    let error = message(&resolved(&["--config", &path]).unwrap_err());
    assert!(error.contains("key `bootstrap_expect`") && error.contains("three"), "{error}");
    let error = message(&resolved(&["--config", "/nowhere/server.toml"]).unwrap_err());
    assert!(error.contains("cannot read the settings file /nowhere/server.toml: No such file"), "{error}");
    let (_dir, path) = file("name = 'a'\r\njoin = ['a:1', 7]\r\n");
    let error = message(&resolved(&["--config", &path]).unwrap_err());
    assert!(error.contains("server.toml:2: key `join[1]`") && error.contains("expected a string"), "{error}");
    let (_dir, path) = file("name = 'a'\nlost_after = 3s\n");
    let error = message(&resolved(&["--config", &path]).unwrap_err());
    assert!(
        error.contains("server.toml") && error.contains("line 2") && error.contains("lost_after"),
        "{error}"
    );
}

#[test]
fn volume_settings_are_read_and_checked() {
    let (_dir, path) = file(
        "data_dir = 'd'\nvolume_store = 's3://bucket/prefix'\ncheckpoint_interval = '5s'\n\
         volume_retention = '2d'\n",
    );
    let config = resolved(&["--config", &path, "--checkpoint-interval", "1s"]).unwrap();
    assert_eq!(config.volume_store, Some("s3://bucket/prefix".parse().unwrap()));
    assert_eq!(config.checkpoint_interval, Duration::from_secs(1));
    assert_eq!(config.volume_retention, Duration::from_hours(48));
    assert_eq!(config.volume_gc_interval, config::DEFAULT_VOLUME_GC_INTERVAL);
    for flag in ["--checkpoint-interval", "--volume-retention", "--volume-gc-interval"] {
        let error = message(&resolved(&["--data-dir", "d", flag, "10ms"]).unwrap_err());
        assert!(error.ends_with("must be at least 1s"), "{error}");
    }
    let error = resolved(&["--data-dir", "d", "--volume-store", "s3://key:hunter2@bucket"]).unwrap_err();
    let error = message(&error);
    assert!(error.starts_with("volume_store: ") && !error.contains("hunter2"), "{error}");
}

#[test]
fn backup_settings_are_read_and_checked() {
    assert_eq!(resolved(&["--data-dir", "d"]).unwrap().backups, None);
    let (_dir, path) = file("data_dir = 'd'\nbackup_store = 's3://bucket/prefix'\nbackup_keep = 3\n");
    let schedule = resolved(&["--config", &path]).unwrap().backups.unwrap();
    assert_eq!((schedule.interval, schedule.keep), (config::DEFAULT_BACKUP_INTERVAL, 3));
    for (flag, value, problem) in [
        ("--backup-interval", "10ms", "must be at least 1s"),
        ("--backup-keep", "0", "must be between 1 and 10000"),
        ("--backup-store", "s3://key:hunter2@bucket", "must not contain credentials"),
    ] {
        let error = message(&resolved(&["--config", &path, flag, value]).unwrap_err());
        assert!(error.contains(problem) && !error.contains("hunter2"), "{error}");
    }
    let error = message(&resolved(&["--data-dir", "d", "--backup-keep", "3"]).unwrap_err());
    assert!(error.ends_with("backup_keep needs backup_store"), "{error}");
}

#[test]
fn limits_are_read_and_checked() {
    let (_dir, path) =
        file("data_dir = 'd'\nupload_timeout = '5s'\nuser_create_rate = 0\nuser_streams = 3\n");
    let config = resolved(&["--config", &path, "--user-streams", "4", "--user-concurrency", "9"]).unwrap();
    let limits = config.user_limits.get();
    assert_eq!(
        [limits.create_rate, limits.request_rate, limits.concurrency, limits.streams],
        [0, 1_000, 9, 4]
    );
    assert_eq!(config.upload_timeout, Duration::from_secs(5));
    let error = message(&resolved(&["--data-dir", "d", "--upload-timeout", "0s"]).unwrap_err());
    assert!(error.ends_with("must be between 1s and 24h"), "{error}");
}

#[test]
fn a_file_saved_on_windows_is_accepted() {
    let (_dir, path) =
        file("\u{feff}name = 'a'\r\ndata_dir = '/d'\r\n\r\n[history]\r\nretain_bytes = 1_024\r\n");
    let config = resolved(&["--config", &path]).unwrap();
    assert_eq!((config.name.as_str(), config.history_retain_bytes), ("a", 1024));
}

#[test]
fn missing_and_invalid_settings_are_rejected() {
    let error = message(&resolved(&[]).unwrap_err());
    assert!(error.contains("--data-dir") && error.contains("SANDKEEPER_DATA_DIR"), "{error}");
    assert!(resolved(&["--data-dir", "d", "--heartbeat-ms", "200"]).is_err(), "not below the election time");
    assert!(resolved(&["--data-dir", "d", "--bootstrap-expect", "0"]).is_err());
}

#[test]
fn advertised_addresses_are_dialable() {
    let config = resolved(&["--data-dir", "d", "--listen-api", "10.0.0.1:7"]).unwrap();
    assert_eq!(config.advertise_api, "10.0.0.1:7");
    let config = resolved(&["--data-dir", "d", "--listen-peer", "0.0.0.0:9"]).unwrap();
    assert_eq!(config.advertise_peer, format!("{}:9", crate::node_name::host_name().unwrap()));
    let config = resolved(&["--data-dir", "d", "--advertise-peer", "node-1:9"]).unwrap();
    assert_eq!(config.advertise_peer, "node-1:9");
}

fn resolved_file(text: &str) -> Result<Config, String> {
    let (_dir, path) = file(&format!("data_dir = 'd'\n{text}"));
    resolved(&["--config", &path]).map_err(|error| message(&error).replace(&path, "FILE"))
}

#[test]
fn the_file_accepts_the_spellings_of_the_flags() {
    let config = resolved_file(
        "name = 1.10\nlisten-api = '[::1]:7'\njoin = 'a:1, b:2,'\nbootstrap-expect = '3'\nplacement = 'Binpack'\n\
         history-retain-bytes = '1.5Gi'\nsnapshot_log_bytes = 1e6\ncatch_up_entries = 0x10\n",
    )
    .unwrap();
    assert_eq!((config.name.as_str(), config.advertise_api.as_str()), ("1.10", "[::1]:7"));
    assert_eq!(config.join, ["a:1", "b:2"]);
    assert_eq!((config.bootstrap_expect, config.placement), (Some(3), config::Placement::Binpack));
    assert_eq!((config.history_retain_bytes, config.snapshot_log_bytes), (3 << 29, 1_000_000));
    assert_eq!(config.catch_up_entries, 16);
}

#[test]
fn an_error_in_the_file_has_its_line_and_a_remedy() {
    for (text, start, end) in [
        ("name = ' '", "FILE:2: key `name`", "unique in the cluster"),
        ("\nadvertise_api = '::1:7600'", "FILE:3: key `advertise_api`", "reach this node"),
        ("join = ['a:1', 'b']", "FILE:2: key `join`", "the port is missing; expected HOST:PORT"),
        ("placement = 'bin-pack'", "FILE:2: key `placement`", "did you mean `binpack`?"),
        ("lost_after = '5s'\nlost-after = '6s'", "FILE:3: key `lost-after`", "sets this as `lost_after`"),
        ("[history]\nname = 'a'", "FILE:3: key `history.name`", "move it above the first table"),
        ("retain_bytes = 1", "FILE:2: key `retain_bytes`", "move it into the table [history]"),
        ("heartbeat_ms = -1\nname = []", "FILE:2: key `heartbeat_ms`", "range of this setting"),
    ] {
        let error = resolved_file(text).unwrap_err();
        assert!(error.starts_with(start) && error.ends_with(end), "{error}");
    }
}

#[test]
fn only_an_existing_member_may_keep_what_the_first_release_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let with = |flag, value| resolved(&["--data-dir", dir.path().to_str().unwrap(), flag, value]);
    for (flag, value) in [
        ("--name", ""),
        ("--advertise-api", "0.0.0.0:7600"),
        ("--advertise-peer", "::1:7601"),
        ("--join", "a:1,b"),
    ] {
        let Err(CliError::Usage(error)) = with(flag, value) else { panic!("{flag} {value} is accepted") };
        assert!(error.starts_with(flag), "{error}");
    }
    assert_eq!(with("--join", " a:1 , ::1:2,").unwrap().join, ["a:1", "[::1]:2"]);

    NodeIdentity { node_id: 1, cluster_id: Some("c".into()), name: String::new() }.save(dir.path()).unwrap();
    assert_eq!(with("--name", "").unwrap().name, "");
    assert_eq!(with("--advertise-api", "0.0.0.0:7600").unwrap().advertise_api, "0.0.0.0:7600");
    assert_eq!(with("--advertise-peer", "::1:7601").unwrap().advertise_peer, "[::1]:7601");
    assert_eq!(with("--join", "a:1,b").unwrap().join, ["a:1"]);
    for value in ["", "a", "a:0", "http://a:1"] {
        assert!(with("--advertise-api", value).is_err(), "{value}");
    }
}
