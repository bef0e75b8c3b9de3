//! Checks a restored image with e2fsprogs, without mounting it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, bail, ensure};

use super::write_log::{Position, RECORDS};

/// The directory in an image that the sandbox sees.
const DATA: &str = "data";

/// Checks the file system and the records of an image, and returns the last intact record and the length of a torn one
/// after it.
///
/// # Errors
/// If the file system is damaged or was copied while in use, or if a record is missing.
pub fn inspect(image: &Path) -> anyhow::Result<(Position, usize)> {
    let check = Command::new("e2fsck").arg("-fn").arg(image).output().context("cannot run e2fsck")?;
    let output = String::from_utf8_lossy(&check.stdout) + String::from_utf8_lossy(&check.stderr);
    ensure!(check.status.success(), "e2fsck -fn ended with {}: {output}", check.status);
    // Freezing and unmounting both empty the journal.
    ensure!(!output.contains("skipping journal recovery"), "its journal needs recovery: {output}");

    // debugfs prints nothing and succeeds if the file does not exist.
    let mut read = Command::new("debugfs");
    read.args(["-R", &format!("cat /{DATA}/{RECORDS}")]).arg(image);
    last_record(&read.output().context("cannot run debugfs")?.stdout)
}

/// The last intact record, and the length of a torn one after it.
///
/// # Errors
/// If a record is missing.
pub fn last_record(records: &[u8]) -> anyhow::Result<(Position, usize)> {
    let mut last = Position::default();
    let mut lines: Vec<_> = records.split_inclusive(|byte| *byte == b'\n').collect();
    let torn = lines.pop_if(|line| line.contains(&0) || !line.ends_with(b"\n"));
    for line in String::from_utf8_lossy(&lines.concat()).lines() {
        match Position::parse(line) {
            Some(next) if next.number == last.number + 1 => last = next,
            _ => bail!("record {} is followed by {line:.80?}", last.number),
        }
    }
    Ok((last, torn.map_or(0, <[u8]>::len)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Builds an image with these records, applies a debugfs command to it, and inspects it.
    fn inspected(records: &str, damage: Option<&str>) -> Result<(Position, usize), String> {
        let directory = tempfile::tempdir().unwrap();
        let (root, image) = (directory.path().join("root"), directory.path().join("image"));
        fs::create_dir_all(root.join(DATA)).unwrap();
        fs::write(root.join(DATA).join(RECORDS), records).unwrap();
        let run = |command: &mut Command| assert!(command.output().unwrap().status.success(), "{command:?}");
        run(Command::new("mkfs.ext4").arg("-d").args([&root, &image]).arg("16M"));
        if let Some(damage) = damage {
            run(Command::new("debugfs").args(["-w", "-R", damage]).arg(&image));
        }
        inspect(&image).map_err(|error| error.to_string())
    }

    #[test]
    #[ignore = "needs root and e2fsprogs"]
    fn a_damaged_or_unfrozen_image_and_a_gap_in_the_records_are_found() {
        assert_eq!(inspected("1 a\n2 b\n", None), Ok((Position { number: 2, run: "b".into() }, 0)));
        assert_eq!(inspected("", None), Ok((Position::default(), 0)));
        assert_eq!(inspected("1 a\n2 \0\0", None), Ok((Position { number: 1, run: "a".into() }, 4)));
        let error = |records, damage: Option<&str>| inspected(records, damage).unwrap_err();
        assert!(error("1 a\n\0\0\0\n3 a\n", None).contains("record 1 is followed by"));
        assert!(error("1 a\n3 a\n", None).contains("record 1 is followed by"));
        assert!(error("1 a\n", Some(&format!("clri /{DATA}/{RECORDS}"))).contains("e2fsck -fn ended"));
        assert!(error("1 a\n", Some("feature needs_recovery")).contains("journal needs recovery"));
    }
}
