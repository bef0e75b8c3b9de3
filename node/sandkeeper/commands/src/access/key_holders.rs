//! Gives the keys of a rotation to every control node.

use anyhow::anyhow;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{Client, v1};

/// All members of the cluster, including those without a vote.
pub struct KeyHolders {
    client: Client,
    members: Vec<v1::Member>,
}

impl KeyHolders {
    /// Fails unless every member responds, and can take keys. Nothing has changed by then.
    pub async fn find(client: &Client) -> Result<Self, CliError> {
        let members = client.list_members(v1::ReadOptions::default()).await?.members;
        let holders = Self { client: client.clone(), members };
        holders.install(&v1::InstallKeysRequest::default()).await?;
        Ok(holders)
    }

    /// Their API addresses.
    pub fn addresses(&self) -> Vec<String> {
        self.members.iter().map(|member| member.api_address.clone()).collect()
    }

    /// Returns when all have taken this step.
    pub async fn install(&self, request: &v1::InstallKeysRequest) -> Result<(), CliError> {
        for v1::Member { name, api_address, .. } in &self.members {
            let installed = self.client.on_server(api_address)?.install_keys(request).await;
            installed.map_err(|error| {
                anyhow!("cannot give the keys to {name}: {error}\nThe cluster keeps working. Fix the cause, and repeat this command.")
            })?;
        }
        Ok(())
    }
}
