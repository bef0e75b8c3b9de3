//! Sets a running process's wall clock with libfaketime. Monotonic clocks are unaffected.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The library's paths in distributions.
const PLACES: [&str; 3] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
];

/// The library, if it is installed.
pub fn library() -> Option<PathBuf> {
    PLACES.iter().map(PathBuf::from).find(|path| path.exists())
}

/// Makes a program read its wall clock offset from a file, once a second.
///
/// # Panics
/// If libfaketime is not installed.
pub fn prepare(command: &mut Command, file: &Path) {
    if !file.exists() {
        set(file, 0);
    }
    let library = library().expect("who asks for clocks has looked for libfaketime");
    command.env("LD_PRELOAD", library).env("FAKETIME_TIMESTAMP_FILE", file);
    command.env("FAKETIME_CACHE_DURATION", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    // Do not fake file timestamps.
    command.env("NO_FAKE_STAT", "1").env("FAKETIME_NO_CACHE", "0");
}

/// Sets the clock's offset from the true time.
///
/// # Panics
/// If the file can't be written.
pub fn set(file: &Path, seconds: i64) {
    let fresh = file.with_extension("fresh");
    fs::write(&fresh, format!("{seconds:+}\n")).expect("the test's folder is writable");
    // The rename is atomic, so readers see no partial file.
    fs::rename(&fresh, file).expect("the test's folder is writable");
}

/// The Unix time that a program with this clock file sees.
///
/// # Errors
/// If the time cannot be queried.
pub fn shown(file: &Path) -> Result<i64, String> {
    let mut command = Command::new("date");
    prepare(command.arg("+%s"), file);
    let output = command.output().map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&output.stdout);
    text.trim().parse().map_err(|_| format!("date says {text:?}"))
}
