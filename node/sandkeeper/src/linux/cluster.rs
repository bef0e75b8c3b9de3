//! The subcommands of `sandkeeper cluster` that read a control node's formats.

use std::path::PathBuf;

use clap::Subcommand;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_commands::cluster::SNAPSHOT_DEADLINE;

use super::{backup, recover};

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Back up the cluster state to a file
    ///
    /// The backup contains every write acknowledged before it began, but no earlier history. Any control node can
    /// serve it, and writes continue meanwhile. The file is verified after it is written.
    #[command(after_help = "Examples:\n  sandkeeper cluster backup sandkeeper-$(date +%F).sk\n  \
        sandkeeper cluster backup - | gzip > backup.sk.gz")]
    Backup {
        /// File to write, which must not exist; a pipe, or - for standard output
        file: PathBuf,
    },
    /// List the scheduled backups in an object store
    ///
    /// This command reads the store directly, with the credentials in your environment, and needs no cluster. It lists
    /// the backups of every cluster in the store, oldest first. Pass one of the URLs to `cluster restore`.
    #[command(after_help = "Examples:\n  sandkeeper cluster list-backups s3://sandkeeper/production\n  \
        sandkeeper cluster list-backups /mnt/backups -o json | jq -r '.backups[-1].url'")]
    ListBackups {
        /// The store, as `cluster backup-schedule` shows it
        #[arg(env = "SANDKEEPER_BACKUP_STORE", value_name = "URL", hide_env_values = true)]
        store: String,
    },
    /// Create the first data directory of a new cluster from a backup
    ///
    /// This command works offline and changes no running cluster. The new cluster gets its own ID, so the old
    /// cluster's nodes and agents cannot be mistaken for its own. Until you run `cluster confirm-restore`, no sandbox
    /// is terminated for being absent from the backup, and no sandbox in the backup is started or recovered.
    #[command(
        after_help = "Examples:\n  sandkeeper cluster restore backup.sk --data-dir /var/lib/sandkeeper --name node-1\n  \
        sandkeeper server --name node-1 --data-dir /var/lib/sandkeeper"
    )]
    Restore {
        /// The backup: a file, a pipe, - for standard input, or a URL from `cluster list-backups`
        file: PathBuf,
        /// Data directory to create, which must be empty or not exist
        #[arg(long, value_name = "DIR", value_parser = sandkeeper_cli_base::parse::path())]
        data_dir: PathBuf,
        /// Name of the node that will use the data directory [default: the host name]
        #[arg(long)]
        name: Option<String>,
        /// The saved CA directory. Its secrets.key files get the keys that the backup needs after a rotation
        #[arg(long, value_name = "DIR", value_parser = sandkeeper_cli_base::parse::path())]
        keys: Option<PathBuf>,
    },
    Recover(recover::RecoverArgs),
}

/// Runs the subcommand.
pub async fn run(command: ClusterCommand, context: &Context) -> Result<(), CliError> {
    let output = context.output;
    match command {
        ClusterCommand::Backup { file } => {
            backup::back_up(file, context.client_with_deadline(SNAPSHOT_DEADLINE), output).await
        }
        ClusterCommand::Restore { file, data_dir, name, keys } => {
            backup::restore(file, data_dir, name, keys, output).await
        }
        ClusterCommand::ListBackups { store } => backup::list(&store, output).await,
        ClusterCommand::Recover(args) => recover::run(args, output).await,
    }
}
