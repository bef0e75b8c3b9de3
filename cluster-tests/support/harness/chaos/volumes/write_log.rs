//! Sandboxes that append numbered records to their volumes, and log each synced record outside the volume.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::{fmt, fs};

/// The file in a volume that holds the records. Each line has a number and the name of the run that wrote it.
pub const RECORDS: &str = "records";

/// For each `KIND:PATH` in `VOLUMES`, logs the last record that it finds. Then it appends, syncs and logs a record
/// ten times a second, and rewrites other files without syncing them. The ballast never changes, so checkpoints share
/// packs. The script ignores SIGTERM, so it writes until it is killed.
///
/// Like a database, it cuts off a torn last record before it appends. `mapfile` ends a line at a NUL byte, so such a
/// record lacks its newline.
const SCRIPT: &str = r#"
trap '' TERM
exec {silence}<> <(:)
declare -A runs numbers
log() { read -r up _ < /proc/uptime; echo "$up $*" >> "$WRITE_LOGS/${runs[$path]}"; }
fail() { log "error $1"; exit 1; }
for volume in $VOLUMES; do
    path=${volume#*:}
    runs[$path]=$SANDKEEPER_SANDBOX_ID.$SANDKEEPER_SANDBOX_GENERATION.${volume%%:*}.$RANDOM
    lines=($'0 -\n') torn=
    [[ -s $path/records ]] && mapfile -O 1 lines < "$path/records"
    [[ ${lines[-1]} == *$'\n' ]] || { unset 'lines[-1]'; torn=1; }
    last=${lines[-1]%$'\n'}
    log "found $last"
    if [[ $torn ]]; then
        printf -v intact %s "${lines[@]:1}"
        size=$(stat -c %s "$path/records") || exit 1
        log "torn $((size - ${#intact}))"
        truncate -s ${#intact} "$path/records"
        case $? in 0) ;; 1) fail "cannot cut off a torn record" ;; *) exit 1 ;; esac
    fi
    numbers[$path]=${last%% *}
    [[ -s $path/ballast ]] || head -c 600000 /dev/urandom > "$path/ballast"
done
while :; do
    for path in "${!runs[@]}"; do
        number=$((++numbers[$path]))
        echo "$number ${runs[$path]}" >> "$path/records" || fail "cannot append record $number"
        sync --data "$path/records"
        # A higher status means that the sandbox is being killed.
        case $? in 0) log "wrote $number" ;; 1) fail "cannot sync record $number" ;; *) exit 1 ;; esac
        printf '%*s' $((RANDOM % 9000)) "$number" > "$path/churn-$((RANDOM % 12))"
        ((number % 20)) || rm -f "$path"/churn-[0-5]
    done
    read -t 0.1 -u $silence
done
"#;

/// The command of a writer. The variable `WRITE_LOGS` names the directory of the logs.
pub fn command() -> Vec<String> {
    ["bash", "-c", SCRIPT].map(str::to_owned).into()
}

/// The last record of a volume. Runs only append, so it identifies all records before it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The number of records. 0 for an empty volume.
    pub number: u64,
    /// The name of the run that wrote the record.
    pub run: String,
}

impl Position {
    /// Parses a record.
    pub fn parse(record: &str) -> Option<Self> {
        let (number, run) = record.split_once(' ')?;
        Some(Self { number: number.parse().ok()?, run: run.to_owned() })
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "record {} of {:?}", self.number, self.run)
    }
}

/// What one run of a sandbox did with one volume. Times are in hundredths of a second since boot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Run {
    /// `SANDBOX_ID.GENERATION.KIND.RANDOM`, which is also the name of its log.
    pub name: String,
    /// When it first read the volume.
    pub started: u64,
    /// What it found there.
    pub found: Position,
    /// The length of a torn record after that, or 0.
    pub torn_bytes: usize,
    /// The time and number of each synced record.
    pub wrote: Vec<(u64, u64)>,
    /// When and why it could not read or write the volume.
    pub error: Option<(u64, String)>,
}

impl Run {
    /// Parses a log. Returns `None` if it has no complete line yet.
    pub fn parse(name: &str, log: &str) -> Option<Self> {
        let mut run = None;
        for line in log.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')) {
            let mut words = line.splitn(3, ' ');
            let time = words.next()?.replace('.', "").parse().ok()?;
            let run =
                run.get_or_insert_with(|| Self { name: name.to_owned(), started: time, ..Self::default() });
            match (words.next()?, words.next().unwrap_or_default()) {
                ("found", record) => match Position::parse(record) {
                    Some(found) => run.found = found,
                    None => run.error = Some((time, format!("the last record is {record:?}"))),
                },
                ("torn", bytes) => run.torn_bytes = bytes.parse().ok()?,
                ("wrote", number) => run.wrote.push((time, number.parse().ok()?)),
                (_, error) => run.error = Some((time, error.to_owned())),
            }
        }
        run
    }

    /// The name without its random part, which identifies the attachment.
    pub fn writer(&self) -> &str {
        self.name.rsplit_once('.').map_or("", |(writer, _)| writer)
    }

    /// The time of its last line.
    pub fn ended(&self) -> u64 {
        self.wrote.last().map_or(self.started, |(time, _)| *time)
    }

    /// The length of the record after `last`, if this run failed to append or sync that record.
    pub fn failed_record_bytes(&self, last: &Position) -> Option<usize> {
        let (own, number) = (self.position_before(u64::MAX), last.number + 1);
        let follows = own == *last || (own.number == 0 && last.number == 0);
        let failed = self.error.as_ref()?.1.ends_with(&format!(" record {number}"));
        (follows && failed).then(|| format!("{number} {}\n", self.name).len())
    }

    /// The last record that it had found or synced before `time`.
    pub fn position_before(&self, time: u64) -> Position {
        let last = self.wrote.iter().rev().find(|(wrote, _)| *wrote < time);
        last.map_or_else(|| self.found.clone(), |&(_, number)| Position { number, run: self.name.clone() })
    }
}

/// All runs, by name.
#[derive(Debug, Default)]
pub struct Runs {
    /// The runs.
    pub by_name: BTreeMap<String, Run>,
    /// The length of each log when it was last read.
    lengths: HashMap<String, u64>,
}

impl Runs {
    /// Reads the logs that have grown.
    pub fn refresh(&mut self, directory: &Path) {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let length = entry.metadata().map_or(0, |metadata| metadata.len());
            if self.lengths.insert(name.clone(), length) != Some(length)
                && let Some(run) = Run::parse(&name, &fs::read_to_string(entry.path()).unwrap_or_default())
            {
                self.by_name.insert(name, run);
            }
        }
    }

    /// The runs of one attachment, oldest first.
    pub fn of(&self, writer: &str) -> Vec<&Run> {
        let following = self.by_name.range(format!("{writer}.")..).map(|(_, run)| run);
        let mut runs: Vec<_> = following.take_while(|run| run.writer() == writer).collect();
        runs.sort_by_key(|run| run.started);
        runs
    }

    /// Whether the records up to `last` include `wanted`. Returns `None` if a log on the way is not read yet.
    pub fn includes<'a>(&'a self, mut last: &'a Position, wanted: &Position) -> Option<bool> {
        if wanted.number == 0 {
            return Some(true);
        }
        while last.number >= wanted.number {
            if last.run == wanted.run {
                return Some(true);
            }
            last = &self.by_name.get(&last.run)?.found;
        }
        Some(false)
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::{Process, eventually};

    #[test]
    fn a_log_is_parsed_up_to_its_last_complete_line() {
        let run =
            Run::parse("s.1.home.7", "1.00 found 4 earlier\n1.10 wrote 5\n1.20 wrote 6\n1.30 wro").unwrap();
        assert_eq!((run.writer(), run.started, run.ended()), ("s.1.home", 100, 120));
        assert_eq!(run.position_before(110), Position { number: 4, run: "earlier".into() });
        assert_eq!(run.position_before(111), Position { number: 5, run: "s.1.home.7".into() });
        assert_eq!(Run::parse("s.1.home.7", "1.00 fou"), None);
        assert!(Run::parse("s.1.home.7", "1.00 found \0\0\n").unwrap().error.is_some());
    }

    /// Runs a writer until it has synced a record, and returns all runs.
    async fn write(volume: &Path, logs: &Path, generation: &str) -> Runs {
        let mut writer = Command::new("bash");
        writer.args(&command()[1..]).env("WRITE_LOGS", logs);
        writer.env("VOLUMES", format!("home:{}", volume.display()));
        writer.env("SANDKEEPER_SANDBOX_ID", "s").env("SANDKEEPER_SANDBOX_GENERATION", generation);
        let _writer = Process::start(writer, &volume.join("output"));
        eventually("the writer has synced a record", || async {
            let mut runs = Runs::default();
            runs.refresh(logs);
            let wrote = runs.of(&format!("s.{generation}.home")).iter().any(|run| !run.wrote.is_empty());
            if wrote { Ok(runs) } else { Err(format!("{runs:?}")) }
        })
        .await
    }

    #[tokio::test]
    async fn a_writer_reports_a_torn_record_and_replaces_it() {
        for (intact, torn) in [("1 a\n", "2 a"), ("1 a\n", "2 \0\0"), ("1 a\n", "\0\0a\n"), ("", "\0\0\0")] {
            let (volume, logs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            let (records, count) = (volume.path().join(RECORDS), intact.lines().count() as u64);
            fs::write(&records, [intact, torn].concat()).unwrap();
            let runs = write(volume.path(), logs.path(), "1").await;
            let run = runs.of("s.1.home")[0];
            assert_eq!((run.found.number, run.torn_bytes), (count, torn.len()), "{torn:?}");
            let expected = format!("{intact}{} {}\n", count + 1, run.name);
            assert!(fs::read_to_string(records).unwrap().starts_with(&expected), "{torn:?}");
        }
    }

    #[tokio::test]
    async fn a_writer_continues_after_the_records_of_the_previous_one() {
        let (volume, logs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        write(volume.path(), logs.path(), "1").await;
        let runs = write(volume.path(), logs.path(), "2").await;
        let [first, second] =
            ["s.1.home", "s.2.home"].map(|writer| runs.of(writer)[0].position_before(u64::MAX));
        assert_eq!(runs.includes(&second, &first), Some(true));
        assert_eq!(runs.includes(&first, &second), Some(false));
    }
}
