//! File tasks over a socket pair, without a supervisor.

use std::fs;
use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use sandkeeper_proto::v1::TunnelFailureKind as Kind;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::{self, FileEventType};

use super::error::cannot;
use super::events::{self, MAX_KEPT_EVENTS, Watcher};
use super::{read, serve, watch};
use crate::config::Config;
use crate::connection::Connection;
use crate::control::Control;
use crate::frame;
use crate::message::Failure;

/// The caller's side of a task that runs in a thread.
struct Caller {
    stream: UnixStream,
    task: JoinHandle<Result<(), Failure>>,
}

impl Caller {
    fn spawn(task: impl FnOnce(&mut Connection) -> Result<(), Failure> + Send + 'static) -> Self {
        let (stream, theirs) = UnixStream::pair().unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        Self { stream, task: thread::spawn(move || task(&mut Connection::new(theirs))) }
    }

    fn start(directory: &Path, path: &str, operation: Operation) -> Self {
        let config = Config { working_dir: directory.to_owned(), ..Config::default() };
        let task =
            v1::FileOperation { path: path.to_owned(), operation: Some(operation), ..Default::default() };
        Self::spawn(move |connection| serve(connection, Task::File(task), &config))
    }

    fn send(&mut self, input: Input) {
        let mut bytes = Vec::new();
        frame::encode(&v1::ExecInput { input: Some(input) }, &mut bytes);
        // The task may have failed already.
        let _ = self.stream.write_all(&bytes);
    }

    fn next(&mut self) -> Option<Output> {
        match frame::read::<v1::TunnelUp>(&mut self.stream) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => None,
            other => other.unwrap()?.output?.output,
        }
    }

    /// Returns the merged results and the standard output.
    fn finish(mut self) -> Result<(v1::TaskResult, Vec<u8>), Kind> {
        let (mut all, mut stdout) = (v1::TaskResult::default(), Vec::new());
        while let Some(output) = self.next() {
            match output {
                Output::Stdout(bytes) => stdout.extend(bytes),
                Output::Result(result) => {
                    all.files.extend(result.files);
                    all.file_events.extend(result.file_events);
                    all.truncated = result.truncated;
                }
                _ => {}
            }
        }
        self.task.join().unwrap().map(|()| (all, stdout)).map_err(|failure| failure.kind)
    }

    /// Reads events until this one arrives, and returns the paths of all of them.
    fn expect(&mut self, kind: FileEventType, path: &Path) -> Vec<String> {
        let mut paths = Vec::new();
        loop {
            let Output::Result(result) = self.next().unwrap() else { continue };
            paths.extend(result.file_events.iter().map(|event| event.path.clone()));
            if result.file_events.iter().any(|event| event.r#type() == kind && Path::new(&event.path) == path)
            {
                return paths;
            }
        }
    }

    fn watch(directory: &Path, path: &str) -> Self {
        let mut caller = Self::start(
            directory,
            path,
            Operation::Watch(v1::WatchOperation { recursive: true, describe: false }),
        );
        assert!(matches!(caller.next(), Some(Output::Started(_))));
        assert_eq!(caller.next(), Some(Output::Result(v1::TaskResult::default())));
        caller
    }
}

fn write(
    directory: &Path,
    path: &str,
    content: &'static str,
    options: v1::WriteOperation,
) -> Result<v1::FileInfo, Kind> {
    let mut caller = Caller::start(directory, path, Operation::Write(options));
    caller.send(Input::Stdin(content.into()));
    caller.send(Input::EndOfStdin(v1::EndOfInput {}));
    Ok(caller.finish()?.0.files.remove(0))
}

fn move_to(destination: &str) -> Operation {
    Operation::Move(v1::MoveOperation { destination: destination.to_owned(), parents: true })
}

#[test]
fn a_write_replaces_the_target_of_a_link_whole_or_not_at_all() {
    let temporary = tempfile::tempdir().unwrap();
    let (root, plain) = (temporary.path(), v1::WriteOperation::default);
    let content = || fs::read_to_string(root.join("a/file")).unwrap();
    assert_eq!(write(root, "a/file", "", plain()), Err(Kind::NotFound));
    let options = v1::WriteOperation { mode: Some(0o762), parents: true, ..plain() };
    assert_eq!(write(root, "~/a/file", "first", options).unwrap().mode, 0o762);
    symlink("a/file", root.join("link")).unwrap();
    let open_before = fs::File::open(root.join("a/file")).unwrap();
    assert_eq!(write(root, "link", "second", plain()).unwrap().mode, 0o762);
    assert_eq!(io::read_to_string(open_before).unwrap(), "first");
    assert_eq!(
        write(root, "link", "!", v1::WriteOperation { append: true, ..plain() }).unwrap().size_bytes,
        7
    );
    assert!(root.join("link").is_symlink());

    let mut caller = Caller::start(root, "a/file", Operation::Write(plain()));
    caller.send(Input::Stdin("half".into()));
    while caller.next().unwrap() != Output::StdinTaken(4) {}
    drop(caller.stream);
    caller.task.join().unwrap().unwrap_err();
    assert_eq!((content().as_str(), fs::read_dir(root.join("a")).unwrap().count()), ("second!", 1));

    symlink("a/new", root.join("dangling")).unwrap();
    assert_eq!(write(root, "dangling", "", plain()).unwrap().mode, 0o644);
    assert!(root.join("a/new").is_file());
    symlink("loop", root.join("loop")).unwrap();
    for path in ["a", "b/", "loop", "a/file/below"] {
        assert_eq!(write(root, path, "", plain()), Err(Kind::Invalid), "{path}");
    }
}

#[test]
fn only_regular_files_that_have_a_path_are_read() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    let read = |path: &str, offset, length| {
        Caller::start(root, path, Operation::Read(v1::ReadOperation { offset, length }))
            .finish()
            .map(|all| all.1)
    };
    fs::write(root.join("file"), "0123456789").unwrap();
    assert_eq!(read("file", 2, Some(3)).unwrap(), b"234");
    assert_eq!(read("file", 20, None).unwrap(), b"");
    nix::unistd::mkfifo(&root.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    for path in ["pipe", "/dev/zero", "."] {
        assert_eq!(read(path, 0, None), Err(Kind::Invalid), "{path}");
    }
    assert_eq!(write(root, "pipe", "", v1::WriteOperation::default()), Err(Kind::Invalid));
    // An open file without a path simulates one outside the sandbox.
    let outside = tempfile::tempfile().unwrap();
    let magic = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&outside));
    assert!(fs::read(&magic).is_ok());
    assert_eq!(read(&magic, 0, None), Err(Kind::NotFound));
}

#[test]
fn a_list_is_ordered_and_bounded() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path();
    fs::create_dir_all(root.join("a/deep/deeper")).unwrap();
    symlink("a", root.join("b")).unwrap();
    let list = |depth, limit| {
        let path = root.to_owned();
        let task = move |connection: &mut Connection| Ok(read::list(connection, &path, depth, limit)?);
        let result = Caller::spawn(task).finish().unwrap().0;
        (result.files.into_iter().map(|file| file.name).collect::<Vec<_>>().join(" "), result.truncated)
    };
    assert_eq!(list(0, 9), ("a b".to_owned(), false));
    assert_eq!(list(2, 9), ("a deep b".to_owned(), false));
    assert_eq!(list(9, 4), ("a deep deeper b".to_owned(), false));
    assert_eq!(list(9, 3), ("a deep b".to_owned(), true));
}

#[test]
fn moves_and_removals_do_not_follow_links() {
    let (temporary, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
    let root = temporary.path();
    let run = |path: &str, operation| Caller::start(root, path, operation).finish().map(drop);
    let remove = |recursive| Operation::Remove(v1::RemoveOperation { recursive });
    let make = |parents| Operation::MakeDirectory(v1::MakeDirectoryOperation { mode: Some(0o770), parents });
    assert_eq!(run("tree/kept", make(false)), Err(Kind::NotFound));
    assert_eq!([run("tree/kept", make(true)), run("tree/kept", make(true))], [Ok(()), Ok(())]);
    assert_eq!(run("tree/kept", make(false)), Err(Kind::AlreadyExists));
    fs::write(root.join("tree/kept/file"), "text").unwrap();
    fs::set_permissions(root.join("tree/kept/file"), fs::Permissions::from_mode(0o751)).unwrap();
    symlink("kept", root.join("tree/link")).unwrap();
    for (path, recursive) in [("tree", false), ("tree/.", true), ("tree/kept/..", true), ("tree/link/", true)]
    {
        assert_eq!(run(path, remove(recursive)), Err(Kind::Invalid), "{path}");
    }
    assert_eq!(run("tree", move_to("tree/kept/inside")), Err(Kind::Invalid));

    let moved = other.path().join("new/tree");
    run("tree", move_to(moved.to_str().unwrap())).unwrap();
    assert_eq!(fs::read_dir(root).unwrap().count(), 0);
    let modes = ["kept", "link/file"].map(|name| fs::metadata(moved.join(name)).unwrap().mode() & 0o7777);
    assert_eq!(modes, [0o770, 0o751]);
    run(moved.join("link").to_str().unwrap(), remove(true)).unwrap();
    assert_eq!(fs::read(moved.join("kept/file")).unwrap(), b"text");
}

#[test]
fn a_watch_follows_new_and_moved_directories_until_it_ends() {
    let temporary = tempfile::tempdir().unwrap();
    let root = temporary.path().join("watched");
    fs::create_dir(&root).unwrap();
    let mut tree = Caller::watch(&root, ".");
    fs::create_dir_all(root.join("a/b")).unwrap();
    fs::write(root.join("a/b/file"), "").unwrap();
    tree.expect(FileEventType::Created, &root.join("a/b/file"));
    fs::rename(root.join("a"), root.join("c")).unwrap();
    tree.expect(FileEventType::Created, &root.join("c/b/file"));

    let (path, mut single) = (root.join("c/b/file"), Caller::watch(&root, "c/b/file"));
    fs::write(root.join("c/b/other"), "").unwrap();
    write(&root, "c/b/file", "new", v1::WriteOperation::default()).unwrap();
    assert_eq!(single.expect(FileEventType::Created, &path), [path.to_str().unwrap()]);
    fs::write(&path, "newer").unwrap();
    single.expect(FileEventType::Modified, &path);
    let paths = tree.expect(FileEventType::Modified, &path);
    assert!(!paths.iter().any(|path| path.contains(".sandkeeper") || path.contains('#')), "{paths:?}");
    drop(single.stream);
    drop(single.task.join().unwrap());

    let path = root.clone();
    let small = Caller::spawn(move |connection| {
        let options = v1::WatchOperation { recursive: true, describe: false };
        events::stream(connection, &path, options, 2).map_err(|error| cannot("watch", &error))
    });
    assert_eq!(small.finish(), Err(Kind::TooMany));
    fs::remove_dir_all(&root).unwrap();
    let last = tree.finish().unwrap().0.file_events.pop().unwrap();
    assert_eq!((last.r#type(), Path::new(&last.path)), (FileEventType::Removed, root.as_path()));
}

#[test]
fn a_watcher_reports_lost_events_and_expires() {
    let temporary = tempfile::tempdir().unwrap();
    let start = |lifetime| {
        let (root, (server, control)) = (temporary.path().to_owned(), Control::pair().unwrap());
        let mut caller = Caller::spawn(move |connection| {
            let options = v1::WatchOperation::default();
            Watcher::open(connection, "id".into(), &root, options, watch::MAX_DIRECTORIES)?
                .run(&control, lifetime);
            Ok(())
        });
        assert!(matches!(caller.next(), Some(Output::Result(result)) if result.watcher_id == "id"));
        (server, caller)
    };
    let (server, watcher) = start(events::WATCHER_LIFETIME);
    let poll = || {
        let (mut stream, theirs) = UnixStream::pair().unwrap();
        server.send(&v1::WatcherRef { watcher_id: "id".into() }, Some(theirs.as_fd())).unwrap();
        let mut events = Vec::new();
        loop {
            match frame::read::<v1::TunnelUp>(&mut stream).unwrap().unwrap().output.unwrap().output.unwrap() {
                Output::Result(result) => events.extend(result.file_events),
                Output::Exited(_) => return events,
                _ => {}
            }
        }
    };
    let files = ["a", "b"].map(|name| fs::File::create(temporary.path().join(name)).unwrap());
    for mut file in files.iter().cycle().take(MAX_KEPT_EVENTS) {
        file.write_all(b"x").unwrap();
    }
    let mut kept = poll();
    assert_eq!(kept.pop().map(|last| last.r#type()), Some(FileEventType::Overflow));
    assert!(kept.len() <= MAX_KEPT_EVENTS && kept[0].r#type() == FileEventType::Created);
    write(temporary.path(), "c", "text", v1::WriteOperation::default()).unwrap();
    let written: Vec<_> = poll().iter().map(|event| (event.r#type(), event.has_content)).collect();
    assert_eq!(written, [(FileEventType::Created, true)]);
    drop(server);
    watcher.finish().unwrap();

    let (_server, unpolled) = start(Duration::from_millis(1));
    unpolled.finish().unwrap();
}
