//! Returns the output of a sandbox's main command, and its activity, as E2B's log entries.
//!
//! Clients page by the time in milliseconds, but a log has only seconds. The milliseconds therefore number the lines of
//! a second.

use std::collections::VecDeque;
use std::time::Duration;

use axum::http::StatusCode;
use jiff::{SignedDuration, Timestamp};
use sandkeeper_client::{Code, Reason, v1};
use sandkeeper_vocabulary::nanos;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::sandbox;
use crate::admission::Transfer;
use crate::error::ApiError;
use crate::gateway::by_id;
use crate::request::auth::Caller;
use crate::request::extract::{Json, Path, Query};

/// The default and the maximum number of entries in a response.
const MAX_ENTRIES: usize = 1000;
/// A longer line is truncated.
const MAX_MESSAGE_BYTES: usize = 2048;
/// The length of the time and the space with which the agent begins each line.
const PREFIX_BYTES: usize = 21;
/// How much earlier than the cursor the log is read, so that the numbering starts with a whole second.
const READ_MARGIN: SignedDuration = SignedDuration::from_secs(5);
/// After this time, no new line of the log can get an earlier time than an entry of the activity.
const SETTLE_TIME: SignedDuration = SignedDuration::from_secs(2);
/// It outlasts a short outage, and is below the SDKs' request timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(50);

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Direction {
    #[default]
    Forward,
    Backward,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    Debug,
    Info,
    Warn,
    Error,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    /// The time of the first entry, in Unix milliseconds.
    #[serde(alias = "start")]
    cursor: Option<i64>,
    limit: Option<usize>,
    direction: Direction,
    /// The lowest level. A failure has the level `error`, and every other entry `info`.
    level: Option<Level>,
    search: String,
}

struct Entry {
    time: Timestamp,
    level: Level,
    message: String,
}

impl Entry {
    fn structured(&self) -> Value {
        json!({ "timestamp": self.time, "level": self.level, "message": self.message, "fields": {} })
    }

    /// E2B's command line parses `line` as JSON.
    fn plain(&self) -> Value {
        let line = json!({ "level": self.level, "logger": "process", "message": self.message });
        json!({ "timestamp": self.time, "line": line.to_string() })
    }
}

pub(super) async fn entries(
    caller: Caller,
    _: Transfer,
    Path(id): Path<String>,
    Query(filter): Query<Filter>,
) -> Result<Json<Value>, ApiError> {
    let entries = Box::pin(read(&caller, &id, filter)).await?;
    Ok(Json(json!({ "logs": entries.iter().map(Entry::structured).collect::<Value>() })))
}

/// The route without `/v2`, which E2B's command line uses.
pub(super) async fn lines(
    caller: Caller,
    _: Transfer,
    Path(id): Path<String>,
    Query(filter): Query<Filter>,
) -> Result<Json<Value>, ApiError> {
    let entries = Box::pin(read(&caller, &id, filter)).await?;
    let all = |form: fn(&Entry) -> Value| entries.iter().map(form).collect::<Value>();
    Ok(Json(json!({ "logs": all(Entry::plain), "logEntries": all(Entry::structured) })))
}

async fn read(caller: &Caller, id: &str, filter: Filter) -> Result<VecDeque<Entry>, ApiError> {
    let mut page = Page::new(filter)?;
    let found = sandbox::find(caller, id).await;
    let now = Timestamp::now();
    let request = v1::GetActivityRequest { r#ref: Some(by_id(id)), ..Default::default() };
    let activity = match caller.client.activity(request).await {
        // An older cluster has no activity, and `found` has the error for a wrong id.
        Err(error)
            if matches!(
                error.code(),
                Some(Code::FailedPrecondition | Code::Unimplemented | Code::NotFound | Code::InvalidArgument)
            ) =>
        {
            v1::GetActivityResponse::default()
        }
        activity => activity?,
    };
    let phase = match found {
        Err(error) if error.status == StatusCode::NOT_FOUND && activity.namespace == caller.namespace() => {
            v1::Phase::Gone
        }
        found => found?.sandbox.unwrap_or_default().phase(),
    };
    let from_activity: Vec<_> =
        activity.entries.iter().flat_map(activity_entries).filter(|entry| page.selects(entry)).collect();
    // A follower continues after the last entry of a page, so nothing earlier may appear later.
    let newest = from_activity.iter().map(|entry| entry.time).max();
    let unsettled =
        newest.filter(|time| phase == v1::Phase::Running && now.duration_since(*time) < SETTLE_TIME);
    if unsettled.is_some() {
        sleep(SETTLE_TIME.unsigned_abs()).await;
    }
    // The agent may be removing the sandbox with its log.
    let read = Box::pin(read_log(caller, id, &mut page)).await;
    if !matches!(phase, v1::Phase::Stopping | v1::Phase::Gone) {
        read?;
    }
    let Page { mut entries, limit, filter, .. } = page;
    entries.retain(|entry| unsettled.is_none_or(|newest| entry.time <= now.max(newest)));
    entries.extend(from_activity);
    entries.make_contiguous().sort_by(|a, b| match filter.direction {
        Direction::Forward => a.time.cmp(&b.time),
        Direction::Backward => b.time.cmp(&a.time),
    });
    entries.truncate(limit);
    Ok(entries)
}

async fn read_log(caller: &Caller, id: &str, page: &mut Page) -> Result<(), ApiError> {
    let first = page.cursor.filter(|_| page.filter.direction == Direction::Forward);
    let age = first
        .map(|first| (Timestamp::now().duration_since(first) + READ_MARGIN).max(READ_MARGIN).unsigned_abs());
    let request = v1::StreamLogsRequest {
        r#ref: Some(by_id(id)),
        since: age.and_then(|age| age.try_into().ok()),
        timestamps: true,
        ..Default::default()
    };
    let fill = async {
        let mut stream = match caller.client.logs(request).await {
            // The sandbox does not run, and no log is kept.
            Err(error)
                if matches!(
                    error.known_reason(),
                    Reason::NotRunning | Reason::NotAllocated | Reason::SandboxNotFound
                ) =>
            {
                return Ok(());
            }
            opened => opened?,
        };
        while !page.is_complete
            && let Some(chunk) = stream.next().await?
        {
            page.add(&chunk);
        }
        Ok::<(), ApiError>(())
    };
    timeout(READ_TIMEOUT, fill).await.map_err(|_| {
        let message = "the log could not be read in time; try again, or use `sandkeeper logs`";
        ApiError::new(Reason::DeadlineExceeded, message)
    })??;
    page.end_line();
    Ok(())
}

/// One entry for the start of a command, cell or transfer, and one for its end.
fn activity_entries(entry: &v1::ActivityEntry) -> Vec<Entry> {
    let word = |name: &str| name.rsplit('_').next().unwrap_or_default().to_lowercase();
    let kind = word(entry.kind().as_str_name());
    let status = entry.status();
    let at = |millis: i64| {
        Timestamp::from_millisecond(millis.saturating_add(entry.start_time / nanos::MILLISECOND))
            .unwrap_or_default()
    };
    let start = Entry { time: at(0), level: Level::Info, message: format!("{kind}: {}", entry.subject) };
    if matches!(status, v1::ActivityStatus::Running | v1::ActivityStatus::Detached) {
        return vec![start];
    }
    let took = entry.duration.and_then(|time| Duration::try_from(time).ok()).unwrap_or_default();
    let result =
        entry.exit_code.map_or_else(|| word(status.as_str_name()), |code| format!("exited with code {code}"));
    let heading = format!("{kind} {result} after {took:.0?}: {:.100}", entry.subject);
    let parts = [&heading, &entry.output, &entry.error].map(|part| part.trim_end());
    let message = parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n");
    let level = if status == v1::ActivityStatus::Failed { Level::Error } else { Level::Info };
    vec![start, Entry { time: at((took.as_millis() as i64).max(1)), level, message }]
}

/// Selects the entries of one response from a log.
struct Page {
    filter: Filter,
    cursor: Option<Timestamp>,
    limit: usize,
    /// The start of the current line.
    line: Vec<u8>,
    /// The second of the previous line, and its number in that second.
    previous: Option<(Timestamp, i64)>,
    entries: VecDeque<Entry>,
    is_complete: bool,
}

impl Page {
    fn new(filter: Filter) -> Result<Self, ApiError> {
        let limit = filter.limit.unwrap_or(MAX_ENTRIES);
        if limit > MAX_ENTRIES {
            return Err(ApiError::invalid("limit", format_args!("must be at most {MAX_ENTRIES}")));
        }
        let cursor = filter.cursor.map(Timestamp::from_millisecond).transpose();
        let cursor =
            cursor.map_err(|_| ApiError::invalid("cursor", "must be a time in Unix milliseconds"))?;
        let is_complete = limit == 0 || filter.level > Some(Level::Info);
        Ok(Self {
            filter,
            cursor,
            limit,
            line: Vec::new(),
            previous: None,
            entries: VecDeque::new(),
            is_complete,
        })
    }

    fn selects(&self, entry: &Entry) -> bool {
        let is_forward = self.filter.direction == Direction::Forward;
        self.cursor.is_none_or(|cursor| if is_forward { entry.time >= cursor } else { entry.time <= cursor })
            && self.filter.level <= Some(entry.level)
            && entry.message.contains(&self.filter.search)
    }

    fn add(&mut self, chunk: &[u8]) {
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            let space = PREFIX_BYTES + MAX_MESSAGE_BYTES - self.line.len();
            self.line.extend_from_slice(&piece[..piece.len().min(space)]);
            if piece.ends_with(b"\n") {
                self.end_line();
            }
        }
    }

    fn end_line(&mut self) {
        let line = std::mem::take(&mut self.line);
        let Some((prefix, text)) = line.split_at_checked(PREFIX_BYTES).filter(|_| !self.is_complete) else {
            return;
        };
        // The agent writes a dash if it does not know the time.
        let second = String::from_utf8_lossy(prefix).trim_end().parse().ok();
        let second = second.or(self.previous.map(|(second, _)| second)).unwrap_or_default();
        let previous = self.previous.filter(|(previous, _)| *previous == second);
        let number = previous.map_or(0, |(_, number)| (number + 1).min(999));
        self.previous = Some((second, number));
        let time = second.checked_add(SignedDuration::from_millis(number)).unwrap_or(second);
        let message = String::from_utf8_lossy(text).trim_end_matches(['\r', '\n']).to_owned();
        let matches = message.contains(&self.filter.search);
        match self.filter.direction {
            Direction::Forward if matches && self.cursor.is_none_or(|cursor| time >= cursor) => {
                self.entries.push_back(Entry { time, level: Level::Info, message });
                self.is_complete = self.entries.len() == self.limit;
            }
            Direction::Backward if self.cursor.is_some_and(|cursor| time > cursor) => self.is_complete = true,
            Direction::Backward if matches => {
                self.entries.push_front(Entry { time, level: Level::Info, message });
                self.entries.truncate(self.limit);
            }
            Direction::Forward | Direction::Backward => {}
        }
    }
}
