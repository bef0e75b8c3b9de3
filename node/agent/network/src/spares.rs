//! Networks that are connected ahead of the sandboxes that will use them.
//!
//! A spare has no name and no record. Only the agent's descriptor keeps it, so the kernel removes it after a crash. No
//! network is ever used by two sandboxes.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;

use sandkeeper_agent_base::netns;
use sandkeeper_agent_base::userns::IdMap;

use super::{NetworkFault, Networks, hub};
use crate::error::SetupError;

/// The most spares of an agent.
const SPARES: usize = 4;

/// A network with unrestricted routes and no filter.
#[derive(Debug)]
pub(super) struct Spare {
    pub(super) namespace: File,
    /// Stands for a sandbox id in the table of addresses.
    holder: String,
}

impl Networks {
    /// Sets up the networks for the runtime `oci`, whose containers have these ids.
    pub fn for_containers(self, ids: IdMap) -> Self {
        Self { ids, has_spares: true, ..self }
    }

    /// Creates spares until there are enough. If that fails, the next sandbox creates its own network and gets the error.
    pub async fn replenish(&self) {
        let Ok(_lock) = self.replenishing.try_lock() else { return };
        while self.spares.lock().len() < SPARES && self.addresses().has_plenty() {
            let holder = format!(".spare-{}", uuid::Uuid::new_v4());
            let Ok(address) = self.addresses().allocate(&holder) else { return };
            let created = self.create_linked(address, "prepared", || Ok(()));
            let Ok(namespace) = created.await else {
                self.addresses().release(&holder);
                return;
            };
            self.spares.lock().push(Spare { namespace, holder });
        }
    }

    /// Creates a network without a filter, and links it to the bridge. `name` runs inside it.
    pub(super) async fn create_linked(
        &self,
        address: Ipv4Addr,
        alias: &str,
        name: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> Result<File, NetworkFault> {
        let hub = self.hub.clone();
        let ids = self.ids;
        let alias = alias.to_owned();
        let created = self.change_networks("cannot create the sandbox's network", move || {
            let namespace = netns::create_unnamed()?;
            name()?;
            hub::configure_sandbox(ids)?;
            hub.plug_in(&namespace, address, None, &alias)?;
            Ok(namespace)
        });
        created.await
    }

    /// Gives a sandbox an address, and the spare that has it if `takes_spare`.
    pub(super) fn allocate(&self, id: &str, takes_spare: bool) -> Result<Option<Spare>, SetupError> {
        let mut addresses = self.addresses();
        // The last addresses must be available to every kind of sandbox.
        let spare = if takes_spare || !addresses.has_plenty() { self.spares.lock().pop() } else { None };
        let Some((address, spare)) = spare.and_then(|spare| Some((addresses.get(&spare.holder)?, spare)))
        else {
            return addresses.allocate(id).map(|_| None);
        };
        addresses.release(&spare.holder);
        addresses.insert(id, address);
        Ok(takes_spare.then_some(spare))
    }
}
