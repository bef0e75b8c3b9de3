//! The damage in the store according to the history. A subject is the id of a volume or the name of a snapshot.

use std::collections::HashMap;

/// An event that reports damage.
#[derive(Clone, Debug)]
pub struct Report {
    /// The revision of the event.
    pub revision: u64,
    /// What is damaged.
    pub subject: String,
    /// The description of the damage.
    pub text: String,
}

/// An event that reports a repair.
#[derive(Clone, Debug)]
pub struct Repair {
    /// The revision of the event.
    pub revision: u64,
    /// What is repaired.
    pub subject: String,
    /// The description of the damage. Empty if none was reported for this subject.
    pub text: String,
    /// The subject's checkpoint after the event.
    pub checkpoint: Option<String>,
    /// The checkpoint that the event replaces, if it replaces one.
    pub replaced: Option<String>,
}

/// All reports and repairs, oldest first.
#[derive(Clone, Debug, Default)]
pub struct Reports {
    /// The reports of damage.
    pub reports: Vec<Report>,
    /// The repairs.
    pub repairs: Vec<Repair>,
    /// The description of each damage that is not repaired, by subject.
    open: HashMap<String, String>,
}

impl Reports {
    /// Whether a subject has reported damage that is not repaired.
    pub fn is_damaged(&self, subject: &str) -> bool {
        self.open.contains_key(subject)
    }

    /// Records a report of damage.
    pub fn reported(&mut self, revision: u64, subject: &str, text: &str) {
        self.open.insert(subject.to_owned(), text.to_owned());
        self.reports.push(Report { revision, subject: subject.to_owned(), text: text.to_owned() });
    }

    /// Records a repair.
    pub fn repaired(
        &mut self,
        revision: u64,
        subject: &str,
        checkpoint: Option<String>,
        replaced: Option<String>,
    ) {
        let text = self.open.remove(subject).unwrap_or_default();
        self.repairs.push(Repair { revision, subject: subject.to_owned(), text, checkpoint, replaced });
    }
}
