//! Recovers networks after a restart of the agent or a reload of the firewall.

use std::collections::BTreeSet;

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::userns::is_rootless;
use sandkeeper_agent_shim::read_record;
use sandkeeper_async::blocking;

use super::forwarder::{Forwarder, Supervisor};
use super::{NetworkFault, NetworkState, Networks, RECORD_FILE, Record, sandbox_ids};

impl Networks {
    /// The sandboxes that have a network on this host, including unknown ones.
    pub async fn found(&self) -> Result<BTreeSet<String>, NetworkFault> {
        let dir = self.dir.clone();
        let names = self.names.clone();
        blocking(move || {
            let named = netns::list(names.hub())
                .map_err(NetworkFault::wrap(format!("cannot list the namespaces in {}", netns::DIRECTORY)))?;
            let named = named.iter().filter_map(|name| names.sandbox(name)).map(str::to_owned);
            Ok(sandbox_ids(&dir)?.into_iter().chain(named).collect())
        })
        .await
    }

    /// Resumes the networks of these running sandboxes after a restart of the agent, and removes all others.
    pub async fn recover(&self, running: &BTreeSet<&str>) -> Result<(), NetworkFault> {
        self.open_firewall().await;
        for id in self.found().await? {
            if running.contains(id.as_str()) {
                let state = self.state(&id);
                self.resume(&id, &mut *state.lock().await).await?;
            } else {
                self.detach(&id).await?;
            }
        }
        if self.states().is_empty() {
            return self.remove_hub().await;
        }
        // The agent's egress setting may have changed.
        match self.ensure_hub().await {
            // A failure of pasta must not leave running sandboxes without an agent. The next start retries.
            Err(fault) if is_rootless() => {
                tracing::error!(fault = with_causes(&fault), "cannot restore the agent's network");
            }
            made => made?,
        }
        for id in running {
            let address = self.addresses().get(id);
            let mut proxies = self.proxied.proxies.lock().await;
            if let Some(address) = address {
                proxies.ids.insert(address, (*id).to_owned());
            }
        }
        if let Err(error) = Box::pin(self.proxied.proxies.lock().await.take_over()).await {
            tracing::error!(%error, "cannot replace the egress proxy");
        }
        // Until this succeeds, the filter and the proxy keep the earlier rules.
        for id in running {
            if let Err(fault) = self.resume_egress(id).await {
                tracing::error!(id, fault = with_causes(&fault), "cannot restore egress rules");
            }
        }
        Ok(())
    }

    /// Opens the host's other firewalls, if the agent may. They can start or be reloaded at any time.
    pub(super) async fn open_firewall(&self) {
        if self.hub.nat.as_ref().is_some_and(|nat| nat.opens_firewall) {
            let subnet = self.hub.subnet;
            blocking(move || super::open_firewall::keep_open(subnet)).await;
        }
    }

    /// Restores the rules that keep sandboxes from this host. A reload of the firewall removes them.
    pub async fn repair(&self) -> Result<(), NetworkFault> {
        self.open_firewall().await;
        let exists = self.hub_exists.lock().await;
        if !*exists {
            return Ok(());
        }
        let hub = self.hub.clone();
        self.change_networks("cannot restore the egress rules", move || {
            if is_rootless() {
                // The host's addresses may have changed, or pasta may have been killed.
                return hub.create();
            }
            if !hub.is_intact()? {
                tracing::warn!(
                    "restoring the egress rules, which are missing from the host's packet filter; the \
                     firewall may have been reloaded"
                );
                hub.create()?;
            }
            hub.relay_dns()
        })
        .await
    }

    /// Marks a sandbox's network as attached, and supervises the forwarder of its ports again.
    async fn resume(&self, id: &str, state: &mut NetworkState) -> Result<(), NetworkFault> {
        let dir = self.dir.join(id);
        let path = dir.join(RECORD_FILE);
        let read = path.clone();
        let record = blocking(move || read_record::<Record>(&read)).await;
        state.attached = true;
        state.is_connected = true;
        if record.map_err(FileFault::of("read", &path))?.is_some_and(|record| record.published) {
            let forwarder = Forwarder::new(&dir, &self.program);
            state.supervisor = Some(Supervisor::new(id, forwarder, &self.released, &self.tasks));
        }
        Ok(())
    }
}
