//! `sandkeeper man`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::Context as _;
use clap::{Args, Command};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};
use sandkeeper_cli_base::error::CliError;

/// Write a man page for every command
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper man ~/.local/share/man/man1")]
pub struct ManArgs {
    /// Directory for the pages. It is created if it does not exist
    directory: PathBuf,
}

/// Writes the pages of `command` and all its subcommands.
pub fn run(args: &ManArgs, command: Command) -> Result<(), CliError> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    fs::create_dir_all(&args.directory)
        .and_then(|()| write_pages(&command, None, &args.directory))
        .with_context(|| format!("cannot write man pages to {}", args.directory.display()))?;
    Ok(())
}

fn write_pages(command: &Command, parent: Option<&str>, directory: &Path) -> io::Result<()> {
    let name = command.get_display_name().unwrap_or(command.get_name());
    fs::write(directory.join(format!("{name}.1")), page(command, name, parent)?)?;
    let mut visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    visible.try_for_each(|subcommand| write_pages(subcommand, Some(name), directory))
}

fn page(command: &Command, name: &str, parent: Option<&str>) -> io::Result<Vec<u8>> {
    // clap_mangen would list every option in the synopsis, and reflow the examples under the heading EXTRA.
    let usage = command.clone().render_usage().to_string();
    let plain = command.clone().override_usage(usage.trim_start_matches("Usage:").to_owned());
    let mut page = Vec::new();
    Man::new(plain.after_help(None::<&str>))
        .title(name.to_uppercase())
        // An empty argument would be dropped, and the next would take its place.
        .date("\"\"")
        .source(concat!("Sandkeeper ", env!("CARGO_PKG_VERSION")))
        .manual("Sandkeeper Manual")
        .render(&mut page)?;

    let after = command.get_after_help().map_or_default(ToString::to_string);
    let (examples, notes): (Vec<_>, Vec<_>) =
        after.split_terminator("\n\n").partition(|paragraph| paragraph.starts_with("Examples:\n"));
    let mut roff = Roff::new();
    if !notes.is_empty() {
        roff.control("SH", ["NOTES"]);
    }
    for note in notes {
        roff.control("PP", []).text([roman(note)]);
    }
    for paragraph in examples {
        roff.control("SH", ["EXAMPLES"]).control("nf", []);
        for line in paragraph.lines().skip(1) {
            roff.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
        }
        roff.control("fi", []);
    }
    if let Some(parent) = parent {
        roff.control("SH", ["SEE ALSO"]).text([bold(parent), roman("(1)")]);
    }
    roff.to_writer(&mut page)?;
    Ok(page)
}
