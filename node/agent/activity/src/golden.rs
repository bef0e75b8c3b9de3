//! Reads the activity that earlier releases recorded. Never regenerate the files.

use super::*;

const SANDBOX_ID: &str = "7898b756-26f1-4a8d-82a5-39d8dd42015f";

fn released(release: &str) -> Activity {
    let dir = format!("{}/golden/{release}/activity", env!("CARGO_MANIFEST_DIR"));
    Activity { dir: dir.into(), retention: Duration::MAX, secrets: Secrets::default() }
}

#[test]
fn the_entries_are_those_that_the_release_reported() {
    use ActivityKind::{Command, Connection, Download, Upload};
    use ActivityStatus::{Failed, Succeeded};

    let entries = released("0.3.0").journal(SANDBOX_ID).read(Vec::new()).unwrap().entries;
    let summaries: Vec<_> = entries
        .iter()
        .map(|entry| (entry.kind(), entry.status(), entry.subject.as_str(), entry.exit_code))
        .collect();
    assert_eq!(
        summaries,
        [
            (Command, Succeeded, "echo hello", Some(0)),
            (Command, Failed, "echo failed >&2; exit 3", Some(3)),
            (Upload, Succeeded, "/tmp/data", None),
            (Download, Succeeded, "/tmp/data", None),
            (Command, Failed, "nslookup -type=a refused.test", Some(1)),
            (Connection, Failed, "refused.test", None),
            // This process was detached, and was killed with its sandbox.
            (Command, Failed, "sleep 600", Some(137)),
        ]
    );
    assert_eq!(entries[0].start_time, 1_798_888_121_562_940_356);
    assert_eq!(entries[0].duration.unwrap().nanos, 9_451_947);
    assert_eq!(entries[1].output, "failed\n");
    assert_eq!(entries[2].size_bytes, 2048);
    assert_eq!(entries[5].error, "refused: not allowed by the sandbox's rules");
}

#[tokio::test]
async fn the_end_of_the_log_keeps_its_timestamps() {
    let log =
        released("0.3.0").log(SANDBOX_ID, Wanted { timestamps: true, ..Wanted::default() }).await.unwrap();
    assert_eq!(String::from_utf8(log).unwrap(), "2027-01-02T11:08:41Z started\n");
}

#[test]
fn the_secrets_and_the_time_of_a_deletion_are_read() {
    let sandbox_id = "c662ed00-fc3f-4c1e-9472-a88e06c79796";
    let activity = released("0.4.0");
    activity.load_secrets(&|_| true);
    assert!(activity.secrets.redactor(sandbox_id).values().any(|value| value == "value-of-the-secret"));

    let journal = activity.journal(sandbox_id);
    assert_eq!(journal.deletion_time(), Some(1_799_077_632_083_064_794));
    let entries = journal.read(Vec::new()).unwrap().entries;
    let commands: Vec<_> =
        entries.iter().map(|entry| (entry.subject.as_str(), entry.output.as_str())).collect();
    assert_eq!(commands, [("echo $KEY", "[redacted]\n")]);
}
