//! Watchers, which outlive their connections.

use std::fs;

use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::{self, FileEventType, TunnelFailureKind};

use super::harness::{Outcome, Supervisor};

fn operate(supervisor: &Supervisor, path: &str, operation: Operation) -> Outcome {
    let task = v1::FileOperation { path: path.into(), operation: Some(operation), ..Default::default() };
    supervisor.call(Task::File(task)).finish()
}

#[test]
fn a_watcher_keeps_events_between_polls_until_it_is_removed() {
    let supervisor = Supervisor::start();
    let options = v1::WatchOperation { recursive: true, describe: true };
    let create = |path| operate(&supervisor, path, Operation::CreateWatcher(options));
    assert_eq!(create("watched").failure().0, TunnelFailureKind::NotFound);
    fs::create_dir(supervisor.path("watched")).unwrap();
    let watcher = v1::WatcherRef { watcher_id: create("watched").results.remove(0).watcher_id };
    let poll = || operate(&supervisor, "/", Operation::PollWatcher(watcher.clone()));
    let events = || {
        let outcome = poll();
        assert_eq!((outcome.code(), outcome.results[0].files[0].name.as_str()), (0, "watched"));
        outcome.results.into_iter().flat_map(|result| result.file_events).collect::<Vec<_>>()
    };
    fs::write(supervisor.path("watched/file"), "text").unwrap();
    let written = events();
    let types: Vec<_> = written.iter().map(v1::FileEvent::r#type).collect();
    assert_eq!(types, [FileEventType::Created, FileEventType::Modified]);
    assert_eq!(written[1].file.as_ref().map(|file| file.size_bytes), Some(4));
    assert_eq!(events(), []);

    fs::remove_dir_all(supervisor.path("watched")).unwrap();
    assert_eq!(events().pop().map(|last| last.r#type()), Some(FileEventType::Removed));
    assert_eq!(events(), [], "the watcher outlives its directory");

    for _ in 1..32 {
        assert_eq!(create(".").code(), 0);
    }
    assert_eq!(create(".").failure().0, TunnelFailureKind::TooMany);
    assert_eq!(operate(&supervisor, "/", Operation::RemoveWatcher(watcher.clone())).code(), 0);
    assert_eq!(poll().failure().0, TunnelFailureKind::NotFound);
    assert_eq!(create(".").code(), 0);
}
