//! `sandkeeper tls`.

mod args;
mod readiness;
mod rotation;
mod show;

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, Output};
use sandkeeper_client::v1;
use sandkeeper_pki::{Identity, Profile, files};
use sandkeeper_setup::ca_directory::{CLIENT_ENV, CaDirectory, relative_dir};
use serde_json::json;

pub use self::args::TlsArgs;
use self::args::{InitArgs, IssueArgs, Step, TlsCommand};
use self::readiness::{Needs, not_ready};

/// Runs the subcommand. Those that work on files do not read the client's credentials, which may not exist yet.
pub async fn run(args: TlsArgs, globals: Globals) -> Result<(), CliError> {
    let output = Output::new(globals.output);
    match args.command {
        TlsCommand::Init(args) => init(&args, output),
        TlsCommand::Issue(args) => issue(args, output),
        TlsCommand::Show { path } => show::run(&path, output),
        TlsCommand::Rotate { step: Step::All, dir, force } => {
            let updated = Box::pin(rotation::run(&dir, globals.with_context()?, force)).await?;
            report(output, &dir, "Updated", &updated, &rotation::next_steps(&dir))
        }
        TlsCommand::ConfirmSaved { dir } => {
            let saved_root = CaDirectory::open(&dir)?.root()?.info().fingerprint.clone();
            let request = v1::SetProtectionRequest { saved_root, ..Default::default() };
            let response =
                Context::connect(globals.with_context()?).await?.client.set_protection(request).await?;
            output.response(&response, |_| {
                format!("The keys in {} restore every backup from now on.", dir.display())
            })
        }
        TlsCommand::Rotate { step, dir, force } => {
            let cluster = (!force).then(|| globals.with_context()).transpose()?;
            rotate(step, &dir, cluster.as_ref(), output).await
        }
        TlsCommand::Revoke { identity } => {
            let response = Context::connect(globals.with_context()?)
                .await?
                .client
                .revoke_certificates(&identity)
                .await?;
            output.response(&response, |_| format!("revoked the certificates of {identity}"))
        }
        TlsCommand::Revocations => {
            let context = Context::connect(globals.with_context()?).await?;
            let response = context.client.list_revocations(context.read()).await?;
            output.response(&response, |response| revocations(&response.revocations))
        }
    }
}

fn usage(error: impl std::fmt::Display) -> CliError {
    CliError::Usage(error.to_string())
}

fn init(args: &InitArgs, output: Output) -> Result<(), CliError> {
    let nodes = args.nodes.iter().map(|node| match node.split_once('=') {
        Some((name, hosts)) => (format!("node/{name}"), hosts.split(',').collect()),
        None => (format!("node/{node}"), Vec::new()),
    });
    // Check everything first, so that a mistake leaves no half-made directory.
    let mut profiles = Vec::new();
    let mut paths = HashSet::new();
    for (path, hosts) in nodes.chain([("admin/admin".to_owned(), Vec::new())]) {
        let identity = Identity::from_path(&args.cluster, &path).map_err(usage)?;
        let is_new = paths.insert(relative_dir(&identity).map_err(usage)?);
        if !is_new {
            return Err(usage(format!("--node {} is given twice", identity.id)));
        }
        let profile = Profile::new(identity).with_hosts(hosts).with_lifetime(args.lifetime.ttl);
        profile.validate().map_err(usage)?;
        profiles.push(profile);
    }
    let ca = CaDirectory::create(&args.dir, &args.cluster)?;
    let dirs: Vec<_> = profiles.iter().map(|profile| ca.issue(profile, None)).collect::<Result<_, _>>()?;
    let next = format!(
        "Copy each node's directory to its machine, and pass it to `sandkeeper server` as --tls-dir.\n\
         Keep {} off the nodes and back it up: it has the root key and the key for secrets.\n\
         To act as the admin, run: . {}",
        args.dir.display(),
        args.dir.join("admin/admin").join(CLIENT_ENV).display(),
    );
    report(output, &args.dir, "Created", &dirs, &next)
}

fn issue(args: IssueArgs, output: Output) -> Result<(), CliError> {
    let ca = CaDirectory::open(&args.dir)?;
    let profile = Profile::new(ca.identity(&args.identity).map_err(usage)?);
    let profile = profile.with_hosts(args.hosts).with_lifetime(args.lifetime.ttl);
    profile.validate().map_err(usage)?;
    let dir = ca.issue(&profile, args.out.as_deref())?;
    let next = match dir.join(CLIENT_ENV) {
        script if script.exists() => format!("To use the certificate, run: . {}", script.display()),
        _ if dir.join(files::SECRETS_KEY).exists() => {
            "Copy the directory to its machine, and pass it as --tls-dir. If you \
            have rotated the key for secrets, take secrets.key from a running control node instead."
                .to_owned()
        }
        _ => "Copy the directory to its machine, and pass it as --tls-dir.".to_owned(),
    };
    report(output, &args.dir, "Created", &[dir], &next)
}

/// `cluster` says where the nodes are. Without it, they are not checked.
async fn rotate(step: Step, dir: &Path, cluster: Option<&Globals>, output: Output) -> Result<(), CliError> {
    let ca = CaDirectory::open(dir)?;
    // Retiring locks out whoever depends on the old CA, so this check comes before the step.
    if matches!(step, Step::Retire)
        && let Some(cluster) = cluster
    {
        ca.require_switched()?;
        if let Some(list) = not_ready(&ca, Needs::Certificate, cluster).await? {
            return Err(anyhow!(
                "cannot retire the old CA, because these may still depend on it:\n{list}\nCopy ca.crt to every control \
                 node, and 2 minutes later issuer.crt and issuer.key. Start or remove what is off. --force skips this check."
            ).into());
        }
    }
    let (updated, next) = match step {
        Step::Trust => (
            ca.trust_next()?,
            "Copy ca.crt to every control node and client. Wait 2 minutes for the agents to fetch it.\n\
             Then run `sandkeeper tls rotate issue`.",
        ),
        Step::Issue => (
            ca.switch_issuer()?,
            "Copy issuer.crt and issuer.key to every control node, and tls.crt to the clients that have one.\n\
             Wait 2 minutes for the nodes and agents to renew. Then run `sandkeeper tls rotate retire`.",
        ),
        Step::Retire | Step::All => (
            ca.retire_previous()?,
            "Copy ca.crt to every control node and client.\n\
             If that locks anybody out, use ca/previous.crt as ca.crt, which trusts both CAs.\n\
             Then save this directory again, and run `sandkeeper tls confirm-saved` with the saved copy.",
        ),
    };
    report(output, dir, "Updated", &updated, next)?;
    // This check connects with a certificate of the new issuer, so it comes after the step.
    if matches!(step, Step::Issue)
        && let Some(cluster) = cluster
        && let Some(list) = not_ready(&CaDirectory::open(dir)?, Needs::Trust, cluster).await?
    {
        output::note(format!(
            "warning: do not copy the new issuer yet, because these may not trust the new CA:\n{list}\nCopy ca.crt to \
             every control node, and repeat this command until it no longer warns."
        ));
    }
    Ok(())
}

/// Prints the TLS directories that a command wrote, and what to do next.
fn report(output: Output, ca: &Path, verb: &str, dirs: &[PathBuf], next: &str) -> Result<(), CliError> {
    let dirs: Vec<_> = dirs.iter().map(|dir| dir.display().to_string()).collect();
    if !output.is_table() {
        return output
            .value(&json!({ "caFile": ca.join(files::CA).display().to_string(), "directories": dirs }));
    }
    let lines: Vec<_> = dirs.iter().map(|dir| format!("{verb} {dir}\n")).collect();
    output::text(&format!("{}\n{next}", lines.concat()))
}

fn revocations(revocations: &[v1::Revocation]) -> String {
    if revocations.is_empty() {
        return "No revocations.".to_owned();
    }
    let row = |revoked: &v1::Revocation| vec![revoked.identity.clone(), human::moment(revoked.revoke_time)];
    output::table(&["IDENTITY", "REVOKED"], revocations.iter().map(row))
}
