//! A private network namespace for one test. The test may listen on any port and create interfaces without affecting
//! the host. The kernel removes it all when the test ends, even after a crash.
//!
//! Needs root.

// This crate is test code, which fails by panicking.
#![allow(clippy::missing_panics_doc)]

use std::fs;
use std::panic::resume_unwind;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use rtnetlink::LinkUnspec;

/// Where named network namespaces are (`ip netns`).
const NAMED: &str = "/run/netns";

/// Runs a test on its own async runtime, in a new network namespace with only loopback. Child processes inherit the
/// namespace. Named namespaces are private to the test too.
///
/// Panics without root: mark the test `#[ignore = "needs root"]`.
pub fn alone<F: Future<Output = ()>>(test: impl FnOnce() -> F + Send + 'static) {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root, to create a network namespace");
    // Namespaces are per thread, and new threads inherit them.
    let thread = std::thread::spawn(move || {
        leave().expect("root can make namespaces");
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        runtime.expect("an async runtime").block_on(async {
            turn_on_loopback().await.expect("a new network has a loopback interface");
            test().await;
        });
    });
    if let Err(panic) = thread.join() {
        resume_unwind(panic);
    }
}

fn leave() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)?;
    let none: Option<&str> = None;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    fs::create_dir_all(NAMED).expect("root can write to /run");
    mount(Some("tmpfs"), NAMED, Some("tmpfs"), MsFlags::empty(), none)
}

async fn turn_on_loopback() -> Result<(), rtnetlink::Error> {
    let (connection, handle, _) = rtnetlink::new_connection().expect("a netlink socket");
    let connection = tokio::spawn(connection);
    let first = LinkUnspec::new_with_ifindex(1).up().build();
    let result = handle.link().change(first).execute().await;
    connection.abort();
    result
}
