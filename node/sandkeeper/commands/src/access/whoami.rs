//! `sandkeeper whoami`.

use clap::Args;
use sandkeeper_cli_base::context::{Context, warn_of_expiry};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output, roles};
use sandkeeper_client::v1;
use sandkeeper_system::unix_time;

/// Show the name, role and namespace that the cluster sees in your credentials
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  sandkeeper whoami\n  sandkeeper whoami --token-file ci.token -o json | jq -r .role"
)]
pub struct WhoAmIArgs {}

/// Prints the principal.
pub async fn run(context: &Context) -> Result<(), CliError> {
    let me = context.client.who_am_i().await?;
    warn_of_expiry(&me);
    context.output.response(&me, describe)
}

fn describe(me: &v1::WhoAmIResponse) -> String {
    let cluster = ("cluster", if me.secured { "secured" } else { "open" }.to_owned());
    if me.credential == "none" {
        return output::fields([
            ("credential", "none".to_owned()),
            ("role", "unrestricted".to_owned()),
            cluster,
        ]);
    }
    let subject = me.signed_in.then(|| ("signed in as", human::owner_in_full(me.owner.as_ref())));
    output::fields(subject.into_iter().chain([
        ("name", me.name.clone()),
        ("credential", me.credential.clone()),
        ("role", roles::role(me.role())),
        ("namespace", human::or_none(&me.namespace)),
        ("grants", roles::grants(me.grants())),
        ("expires", human::until(me.expire_time, unix_time::now_nanos())),
        cluster,
    ]))
}
