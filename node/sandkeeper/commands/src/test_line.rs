//! A command line with only the clients' commands, for tests.

use clap::Parser;
use sandkeeper_cli_base::context::Globals;

pub use crate::command::ClientCommand as Command;

#[derive(Parser)]
pub struct Cli {
    #[command(flatten)]
    pub globals: Globals,
    #[command(subcommand)]
    pub command: Command,
}
