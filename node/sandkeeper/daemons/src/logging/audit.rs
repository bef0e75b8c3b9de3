//! The formats of the audit log, and its file.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use nix::fcntl::OFlag;
use sandkeeper_telemetry::audit::Line;
use serde_json::Value;

/// A line as in a text log.
pub fn text(line: &Line) -> Vec<u8> {
    let mut text = format!("{:.6}  INFO audit:", Timestamp::now());
    for (key, value) in line.fields() {
        let _ = write!(text, " {key}={}", Value::from(value));
    }
    (text + "\n").into_bytes()
}

/// A line as in a JSON log.
pub fn json(line: &Line) -> Vec<u8> {
    let mut text = format!(r#"{{"timestamp":"{:.6}","level":"INFO","target":"audit""#, Timestamp::now());
    for (key, value) in line.fields() {
        let _ = write!(text, r#","{key}":{}"#, Value::from(value));
    }
    (text + "}\n").into_bytes()
}

/// Appends to whichever file is at a path, so that rotation needs no signal.
pub struct AuditFile {
    path: PathBuf,
    file: File,
    /// Whether the last byte that was written does not end a line.
    is_inside_line: bool,
    is_failing: bool,
}

impl AuditFile {
    pub fn open(path: &Path) -> io::Result<Self> {
        // Opening a named pipe without a reader would otherwise wait forever.
        let flags = OFlag::O_NONBLOCK.bits();
        let file = File::options().append(true).create(true).mode(0o600).custom_flags(flags).open(path)?;
        Ok(Self { path: path.to_owned(), file, is_inside_line: false, is_failing: false })
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let identity = |file: fs::Metadata| (file.dev(), file.ino());
        let begins_line = self.is_failing || !self.is_inside_line;
        if begins_line && fs::metadata(&self.path).map(identity).ok() != Some(identity(self.file.metadata()?))
        {
            self.file = Self::open(&self.path)?.file;
            self.is_inside_line = false;
        }
        // A line that a full disk has cut short must not spoil the next one.
        if begins_line && self.is_inside_line {
            self.file.write_all(b"\n")?;
            self.is_inside_line = false;
        }
        let written = self.file.write(bytes)?;
        self.is_inside_line = written < bytes.len();
        self.is_failing = false;
        Ok(written)
    }
}

impl Write for AuditFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes).inspect_err(|error| {
            let is_retried = matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted);
            if !is_retried && !std::mem::replace(&mut self.is_failing, true) {
                let path = self.path.display();
                tracing::error!(%path, %error, "cannot write the audit log, so its lines are dropped");
            }
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
