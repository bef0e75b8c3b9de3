//! The JSON form of the process service's messages.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use bytes::Bytes;
use sandkeeper_client::v1;
use sandkeeper_client::v1::process_ref::Process as Key;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::error::ApiError;

/// How Go, and thus envd, describes the signals from 1 on.
const SIGNALS: [&str; 25] = [
    "hangup",
    "interrupt",
    "quit",
    "illegal instruction",
    "trace/breakpoint trap",
    "aborted",
    "bus error",
    "floating point exception",
    "killed",
    "user defined signal 1",
    "segmentation fault",
    "user defined signal 2",
    "broken pipe",
    "alarm clock",
    "terminated",
    "stack fault",
    "child exited",
    "continued",
    "stopped (signal)",
    "stopped",
    "stopped (tty input)",
    "stopped (tty output)",
    "urgent I/O condition",
    "CPU time limit exceeded",
    "file size limit exceeded",
];

#[derive(Deserialize, Serialize)]
pub(super) struct Empty {}

#[derive(Deserialize)]
pub(super) struct StartRequest {
    pub process: Config,
    pub pty: Option<Pty>,
    pub tag: Option<String>,
    pub stdin: Option<bool>,
}

#[derive(Default, Deserialize, Serialize)]
pub(super) struct Config {
    pub cmd: String,
    #[serde(default)]
    pub args: Vec<String>,
    #[serde(default)]
    pub envs: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cwd: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Pty {
    size: Size,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Size {
    cols: u16,
    rows: u16,
}

impl From<Pty> for v1::TerminalSize {
    fn from(Pty { size }: Pty) -> Self {
        Self { rows: size.rows.into(), columns: size.cols.into() }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Selector {
    Pid(u32),
    Tag(String),
}

impl Selector {
    pub(super) fn reference(&self) -> v1::ProcessRef {
        let key = match self {
            // No process has the largest pid.
            Self::Pid(pid) => Key::Pid(i32::try_from(*pid).ok().filter(|pid| *pid > 0).unwrap_or(i32::MAX)),
            Self::Tag(tag) => Key::Name(tag.clone()),
        };
        v1::ProcessRef { process: Some(key) }
    }

    pub(super) fn not_found(&self) -> ApiError {
        ApiError::not_found(match self {
            Self::Pid(pid) => format!("no running command has pid {pid}"),
            Self::Tag(tag) => format!("no running command has tag {tag:?}"),
        })
    }
}

/// A request that only selects a process.
#[derive(Deserialize)]
pub(super) struct Selected {
    pub process: Selector,
}

#[derive(Deserialize)]
pub(super) struct UpdateRequest {
    pub process: Selector,
    pub pty: Option<Pty>,
}

#[derive(Deserialize)]
pub(super) struct SendInputRequest {
    pub process: Selector,
    pub input: Input,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Input {
    Stdin(Base64),
    Pty(Base64),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum StreamInputRequest {
    Start { process: Selector },
    Data { input: Input },
    Keepalive {},
}

#[derive(Deserialize)]
pub(super) struct SendSignalRequest {
    pub process: Selector,
    /// The name or the number of an enum value.
    pub signal: Value,
}

#[derive(Serialize)]
pub(super) struct ListResponse {
    pub processes: Vec<ProcessInfo>,
}

#[derive(Serialize)]
pub(super) struct ProcessInfo {
    config: Config,
    pid: i32,
    #[serde(skip_serializing_if = "String::is_empty")]
    tag: String,
}

impl From<v1::Process> for ProcessInfo {
    fn from(process: v1::Process) -> Self {
        let mut words = process.command.into_iter();
        let config =
            Config { cmd: words.next().unwrap_or_default(), args: words.collect(), ..Config::default() };
        Self { config, pid: process.pid, tag: process.name }
    }
}

/// A response of `Start` or `Connect`.
#[derive(Serialize)]
pub(super) struct EventResponse {
    pub event: Event,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Event {
    Start { pid: i32 },
    Data(Output),
    End(End),
    Keepalive {},
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Output {
    Stdout(Base64),
    Stderr(Base64),
    Pty(Base64),
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct End {
    exit_code: i32,
    exited: bool,
    status: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl End {
    /// Describes an exit in envd's format.
    pub(super) fn new(exit_code: i32, usage: &v1::ProcessUsage) -> Self {
        let status = match usage.signal {
            0 => format!("exit status {exit_code}"),
            number => match SIGNALS.iter().zip(1..).find(|(_, own)| *own == number) {
                Some((words, _)) => format!("signal: {words}"),
                None => format!("signal: signal {number}"),
            },
        };
        let error = match usage.limit() {
            v1::ProcessLimit::Memory => Some(format!("{status} (the sandbox ran out of memory)")),
            v1::ProcessLimit::Timeout => Some(format!("{status} (the command reached its timeout)")),
            v1::ProcessLimit::Unspecified => (exit_code != 0).then(|| status.clone()),
        };
        let exited = usage.signal == 0;
        Self { exit_code: if exited { exit_code } else { -1 }, exited, status, error }
    }
}

/// A field of type `bytes`.
pub(super) struct Base64(pub Bytes);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    /// Protobuf's JSON form allows either alphabet, with or without padding.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?.replace('-', "+").replace('_', "/");
        let bytes = STANDARD_NO_PAD.decode(text.trim_end_matches('='));
        bytes.map(|bytes| Self(bytes.into())).map_err(|_| D::Error::custom("must be base64"))
    }
}
