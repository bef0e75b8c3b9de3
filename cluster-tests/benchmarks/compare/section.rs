//! Builds the Markdown that a part contributes to the page.

use std::fmt::Write;
use std::path::Path;
use std::{fs, io};

/// The directory of images, relative to the page.
const IMAGES: &str = "../images";

/// Paragraphs, tables and images, each followed by a blank line.
#[derive(Debug, Default)]
pub struct Section {
    text: String,
    /// File names and contents.
    images: Vec<(&'static str, String)>,
}

impl Section {
    /// Adds a paragraph.
    pub fn paragraph(&mut self, text: impl AsRef<str>) {
        let _ = writeln!(self.text, "{}\n", text.as_ref().trim());
    }

    /// Adds a table. Every column but the first is right-aligned.
    pub fn table(&mut self, header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        let _ = writeln!(self.text, "| {} |", header.join(" | "));
        let _ = writeln!(self.text, "| --- |{}", " ---: |".repeat(header.len() - 1));
        for cells in rows {
            let _ = writeln!(self.text, "| {} |", cells.join(" | "));
        }
        self.text.push('\n');
    }

    /// Adds an SVG image.
    pub fn image(&mut self, name: &'static str, description: &str, svg: String) {
        self.paragraph(format!("![{description}]({IMAGES}/{name})"));
        self.images.push((name, svg));
    }

    /// Writes the images into `directory`.
    pub fn write_images(&self, directory: &Path) -> io::Result<()> {
        for (name, svg) in &self.images {
            fs::create_dir_all(directory)?;
            fs::write(directory.join(name), svg)?;
        }
        Ok(())
    }

    /// Everything added so far.
    pub fn markdown(&self) -> &str {
        &self.text
    }
}
