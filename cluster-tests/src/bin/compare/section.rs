//! Builds the Markdown that a part contributes to the page.

use std::fmt::Write;

/// Paragraphs and tables, each followed by a blank line.
#[derive(Debug, Default)]
pub struct Section(String);

impl Section {
    /// Adds a paragraph.
    pub fn paragraph(&mut self, text: impl AsRef<str>) {
        let _ = writeln!(self.0, "{}\n", text.as_ref().trim());
    }

    /// Adds a table. Every column but the first is right-aligned.
    pub fn table(&mut self, header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        let _ = writeln!(self.0, "| {} |", header.join(" | "));
        let _ = writeln!(self.0, "| --- |{}", " ---: |".repeat(header.len() - 1));
        for cells in rows {
            let _ = writeln!(self.0, "| {} |", cells.join(" | "));
        }
        self.0.push('\n');
    }

    /// Everything added so far.
    pub fn markdown(&self) -> &str {
        &self.0
    }
}
