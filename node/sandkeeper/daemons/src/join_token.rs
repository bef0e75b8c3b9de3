//! The join token settings of `agent` and `server`.

use std::path::PathBuf;

use clap::Args;
use sandkeeper_cli_base::parse;
use sandkeeper_enrolment::TokenSource;

use crate::settings::SettingsFile;

/// The flags that give a process its join token.
#[derive(Args, Clone)]
pub struct JoinTokenArgs {
    /// Token from `sandkeeper token join`, used if the TLS directory has no valid certificate. It has no key in the
    /// settings file, and takes precedence over --join-token-file
    #[arg(long, env = "SANDKEEPER_JOIN_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    join_token: Option<String>,
    /// File with the join token. Unlike a command line, other users cannot read it
    #[arg(long, env = "SANDKEEPER_JOIN_TOKEN_FILE", value_name = "FILE", value_parser = parse::path(), hide_env_values = true)]
    join_token_file: Option<PathBuf>,
}

impl std::fmt::Debug for JoinTokenArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.source().fmt(f)
    }
}

impl JoinTokenArgs {
    /// Takes the unset settings from the settings file.
    pub(crate) fn fill_from(&mut self, file: &mut SettingsFile) {
        file.path(&mut self.join_token_file, "join_token_file");
    }

    /// Where the token comes from, if there is one.
    pub fn source(&self) -> Option<TokenSource> {
        let file = || self.join_token_file.clone().map(TokenSource::File);
        self.join_token.clone().map(TokenSource::Text).or_else(file)
    }
}
