//! Carries out a plan that has passed its checks. Each step is atomic or can be repeated.

use std::path::Path;

use anyhow::anyhow;
use sandkeeper_cli_base::agents::agent_is_empty;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output;
use sandkeeper_client::{Client, v1};

use crate::args::SetupArgs;
use crate::choices::{Choices, MOVE_STORE, Role};
use crate::credentials::{self, Issuer};
use crate::facts::{Facts, has_certificate, read};
use crate::layout::{AGENT_DATA, CLIENT_ENV, DRAIN_UNIT, NODE_TLS, PKI, REFRESH_TIMER, Service};
use crate::plan::{File, Plan};
use crate::restore::{self, Prepared};
use crate::{backups, checks, cluster, harden, install, invitations, recover, report, sandboxes, systemd};

/// One run of setup.
pub struct Run<'a> {
    pub args: &'a SetupArgs,
    pub facts: &'a Facts,
    pub choices: Choices,
    pub plan: Plan,
    pub token: Option<String>,
    pub restore: Option<Prepared>,
}

impl Run<'_> {
    /// Returns the paragraphs to print.
    pub async fn execute(mut self) -> Result<Vec<String>, CliError> {
        checks::buckets(&self.choices, &self.plan).await?;
        let was_control_node = has_certificate(NODE_TLS);
        if let Some(restore) = self.restore.take() {
            restore.write(&mut self.choices).await?;
        }
        // A certificate without a record looks like a manual installation, but a refused join must add no role.
        if !self.facts.has_data || (self.facts.restored.is_some() && Path::new(PKI).exists()) {
            install::record(&self.choices)?;
        }
        credentials::enrol(&self.choices, self.facts, self.token.clone()).await?;
        install::record(&self.choices)?;
        if self.choices.inherits_hardening {
            self.choices.hardened = harden::is_inherited(&self.choices).await?;
            harden::check(&self.choices)?;
            self.choices.inherits_hardening = false;
            self.replan()?;
        }
        let rest = if self.choices.role == Role::Worker {
            self.worker().await?
        } else {
            Box::pin(self.control_node(was_control_node)).await?
        };
        let Choices { name, host, role, .. } = &self.choices;
        Ok([vec![format!("{name} at {host} is ready as {}.", role.description())], rest].concat())
    }

    fn is_newly_hardened(&self) -> bool {
        self.choices.hardened && (self.args.harden.is_some() || !self.facts.has_data)
    }

    async fn worker(&self) -> Result<Vec<String>, CliError> {
        install::services(&self.choices, self.facts, &self.plan).await?;
        sandboxes::start_agent(&self.choices, &self.plan).await?;
        if self.choices.ephemeral {
            systemd::run("systemctl", &["enable", "--now", DRAIN_UNIT]).await?;
        }
        sandboxes::test(&self.choices).await?;
        Ok(self.is_newly_hardened().then(|| harden::report(&self.choices, &[])).into_iter().collect())
    }

    async fn control_node(&mut self, was_control_node: bool) -> Result<Vec<String>, CliError> {
        let args = self.args;
        let issuer = Issuer::load()?;
        issuer.admin()?;
        issuer.node(&self.choices)?;
        if args.disaster.recover || recover::has_begun(&self.choices) {
            recover::execute(&mut self.choices).await?;
            self.replan()?;
        } else if was_control_node
            && !args.join.is_empty()
            && recover::rejoin(&mut self.choices, &issuer).await?
        {
            self.replan()?;
        }
        self.start_server().await?;
        let admin = cluster::admin(self.choices.servers())?;
        let members = cluster::members(&admin, Some(&self.choices)).await?;
        self.check_store(&admin, members.len()).await?;
        self.take_over_agents(&admin).await?;
        let backups = self.follow_backups(&admin).await?;
        let mut text = vec![report::how_to_connect(&self.choices)];
        text.extend(backups);
        // The cluster that a node joins has its rules already.
        let hardens_cluster = args.harden == Some(true) && self.token.is_none();
        let of_cluster = if hardens_cluster { harden::cluster(&admin).await? } else { Vec::new() };
        text.extend(self.is_newly_hardened().then(|| harden::report(&self.choices, &of_cluster)));
        harden::adopt(&self.choices, &admin).await?;
        if args.new_signing_key {
            issuer.replace_signing_key()?;
        }
        let api_key = credentials::api_key(&self.choices, &admin).await?;
        let client_env =
            report::client_env(&Choices { members: members.clone(), ..self.choices.clone() }, api_key.trim());
        install::file(&File::new(CLIENT_ENV, &client_env, None, &read)?)?;
        issuer.gateway(&self.choices, &admin).await?;
        systemd::start(Service::GATEWAY, self.plan.health(Service::GATEWAY)).await?;
        systemd::run("systemctl", &["enable", "--now", REFRESH_TIMER]).await?;
        if self.choices.role.has_agent() {
            self.start_own_agent(&issuer, &admin).await?;
        }
        self.choices.recovering = None;
        self.choices.restore = None;
        install::record(&self.choices)?;

        if let Some(domain) = &self.choices.domain
            && !issuer.has_public_certificate()?
        {
            text.push(report::lacks_public_certificate(domain));
        }
        if self.token.is_none() {
            text.extend(invitations::create(&self.choices, &admin, &members).await?);
        }
        if members.len() == 2 {
            text.push("Add a third control node. A cluster of two stops if either fails.".to_owned());
        }
        if Path::new(PKI).exists() {
            text.push(format!(
                "Move {PKI} to a safe place off this machine. It has the root key and the key for secrets."
            ));
        }
        if cluster::is_unconfirmed(&admin).await? {
            text.push(report::CONFIRM.to_owned());
        }
        Ok(text)
    }

    /// Records the choices, and plans the files for them again.
    fn replan(&mut self) -> anyhow::Result<()> {
        install::record(&self.choices)?;
        self.plan = Plan::new(&self.choices, Some(&self.choices), self.facts, &read)?;
        Ok(())
    }

    /// Forms or joins the cluster, and records the members' addresses.
    async fn start_server(&mut self) -> Result<(), CliError> {
        if self.choices.role.is_joined_node() && self.choices.members.is_empty() {
            let admin = cluster::admin(self.choices.join.clone())?;
            let advice = format!("set --volume-store as on the other control nodes.\n{MOVE_STORE}");
            cluster::require_store(&admin, &self.choices, &self.plan, &advice).await?;
            self.choices.members = cluster::members(&admin, None).await?;
            self.replan()?;
        }
        install::services(&self.choices, self.facts, &self.plan).await?;
        systemd::start(Service::SERVER, self.plan.health(Service::SERVER)).await?;
        if self.choices.members.is_empty() {
            let admin = cluster::admin(self.choices.servers())?;
            self.choices.members = cluster::members(&admin, Some(&self.choices)).await?;
            self.replan()?;
            // This only replaces `bootstrap_expect`, which needs no restart.
            self.plan.files.iter().try_for_each(install::file)?;
        }
        Ok(())
    }

    async fn check_store(&self, admin: &Client, members: usize) -> Result<(), CliError> {
        let advice = "it must have all objects of the previous store, the user sandkeeper must be able to write to it, and \
                      the leader must have the same --volume-store. `journalctl -u sandkeeper-server` has the reason";
        if let Err(error) = cluster::require_store(admin, &self.choices, &self.plan, advice).await {
            if members == 1 {
                // The leader checks again at its start, but otherwise only once a minute.
                systemd::require_restart(Service::SERVER)?;
                return Err(error.into());
            }
            output::warning(&error.to_string());
        }
        Ok(())
    }

    /// After a restore or a recovery, lets the old cluster's agents join.
    async fn take_over_agents(&self, admin: &Client) -> Result<(), CliError> {
        let disaster = &self.args.disaster;
        // A recovery may have been interrupted before it changed anything.
        if admin.status().await?.restored.is_none() {
            return Ok(());
        }
        if disaster.restore.is_some() && self.args.removal.fenced {
            restore::fence_agents(self.args, &self.choices, admin).await?;
        }
        if self.choices.recovering.is_some() || (disaster.restore.is_some() && !disaster.drill) {
            admin.rehome_agents("").await?;
        }
        Ok(())
    }

    /// Restarts the control node if it needs access to another store for backups.
    async fn follow_backups(&mut self, admin: &Client) -> Result<Option<String>, CliError> {
        let before = self.choices.clone();
        let chosen = self.args.backup_store.is_some() || self.args.disaster.drill;
        let paragraph = backups::reconcile(&mut self.choices, chosen, &self.plan, admin).await?;
        if self.choices != before {
            self.plan = Plan::new(&self.choices, Some(&self.choices), self.facts, &read)?;
            install::services(&self.choices, self.facts, &self.plan).await?;
            install::record(&self.choices)?;
            systemd::start(Service::SERVER, self.plan.health(Service::SERVER)).await?;
        }
        Ok(paragraph)
    }

    async fn start_own_agent(&self, issuer: &Issuer, admin: &Client) -> Result<(), CliError> {
        let name = &self.choices.name;
        let is_in_use =
            |other: &v1::Agent| other.status() == v1::AgentStatus::Ready || !agent_is_empty(other);
        if !Path::new(AGENT_DATA).join("ledger").exists()
            && cluster::agent(admin, name).await?.is_some_and(|it| is_in_use(&it))
        {
            return Err(anyhow!(
                "the control node runs, but its agent cannot start: the cluster has an agent {name} with other data. If \
                 that machine is gone, run `sandkeeper agents remove {name} --fenced --discard-volumes` with the \
                 variables of {CLIENT_ENV}, and repeat this command"
            )
            .into());
        }
        issuer.agent()?;
        sandboxes::start_agent(&self.choices, &self.plan).await?;
        Ok(sandboxes::test(&self.choices).await?)
    }
}
