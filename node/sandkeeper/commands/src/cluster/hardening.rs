//! `sandkeeper cluster hardening`.

use clap::{Args, ValueEnum};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::v1;

/// Show or change whether the machines that join are hardened
///
/// `sandkeeper setup --harden` on a control node turns this on. It changes no machine that has joined already: run
/// `sandkeeper setup --harden` or `--harden=false` there. `doctor` and `agents list` show those that are not hardened.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  sandkeeper cluster hardening\n  sandkeeper cluster hardening off")]
pub struct HardeningArgs {
    /// The new setting
    #[arg(value_enum)]
    setting: Option<Setting>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Setting {
    On,
    Off,
}

/// Changes the setting if that is asked for, and prints it.
pub async fn run(args: &HardeningArgs, context: &Context) -> Result<(), CliError> {
    if let Some(setting) = args.setting {
        let request =
            v1::SetProtectionRequest { hardened: Some(setting == Setting::On), ..Default::default() };
        context.client.set_protection(request).await?;
    }
    let protection = context.client.get_protection().await?;
    context
        .output
        .response(&protection, |protection| if protection.hardened() { "on" } else { "off" }.to_owned())
}
