//! Finds every encrypted value in the state.

use crate::access::{Purpose, SealedRecord, SealedValue, SshHostKey};
use crate::spec::shared_spec::SharedSpec;
use crate::state::State;
use crate::values::ids::Label;

impl State {
    /// The records that have encrypted values. It scans all sandboxes and volumes.
    pub fn sealed_records(&self) -> impl Iterator<Item = SealedRecord> {
        let table = &self.access.egress;
        let sandboxes = self.sandboxes().filter(|sandbox| sandbox.spec.template.secrets.is_some());
        let builds = self.build_sandboxes().filter_map(|sandbox| self.build_in(&sandbox.id));
        // Builds and templates come before the sandboxes that copy their values.
        [SealedRecord::HostKey, SealedRecord::Authority(None)]
            .into_iter()
            .chain(table.earlier.keys().map(|replaced| SealedRecord::Authority(Some(*replaced))))
            .chain(self.tokens().map(|token| SealedRecord::SigningKey(token.spec.name.clone())))
            .chain(
                table.secrets.keys().cloned().map(|(namespace, name)| SealedRecord::Secret(namespace, name)),
            )
            .chain(builds.map(|(namespace, build)| SealedRecord::Build(namespace.clone(), build.id)))
            .chain(self.templates().map(|template| SealedRecord::Template(template.name.clone())))
            .chain(self.volumes().map(|volume| SealedRecord::Memory(volume.id)))
            .chain(sandboxes.map(|sandbox| SealedRecord::Sandbox(sandbox.id.clone())))
            .filter(|record| !self.sealed_values(record).is_empty())
    }

    /// The encrypted values of a record, which need not exist.
    pub fn sealed_values<'a>(&'a self, record: &'a SealedRecord) -> Vec<SealedValue<'a>> {
        self.find_sealed(record).unwrap_or_default()
    }

    fn find_sealed<'a>(&'a self, record: &'a SealedRecord) -> Option<Vec<SealedValue<'a>>> {
        let single = |purpose: Purpose<'a>, text: &'a str| vec![(purpose, text)];
        Some(match record {
            SealedRecord::Sandbox(id) => {
                let spec = &self.sandbox(id)?.spec;
                variables(&spec.name.namespace, &spec.template).collect()
            }
            SealedRecord::Template(name) => {
                variables(&name.namespace, &self.template(name)?.spec.instance.template).collect()
            }
            SealedRecord::Build(namespace, id) => {
                let input = self.build(namespace, *id)?.input()?;
                let own = input.secrets.iter().map(|text| (Purpose::Build(namespace), text.as_str()));
                own.chain(
                    input.template.iter().flat_map(|spec| variables(namespace, &spec.instance.template)),
                )
                .collect()
            }
            SealedRecord::Secret(namespace, name) => {
                single(Purpose::Secret(namespace, name), &self.secret(namespace, name)?.sealed)
            }
            SealedRecord::Authority(replaced) => {
                single(Purpose::Authority, &self.authority(*replaced)?.sealed_key)
            }
            SealedRecord::Memory(id) => single(Purpose::Memory, &self.volume(id)?.memory.as_ref()?.key),
            SealedRecord::SigningKey(name) => {
                single(Purpose::SigningKey, self.token(name)?.signing_key.as_deref()?)
            }
            SealedRecord::HostKey => match self.ssh_host_key()? {
                SshHostKey::Sealed(text) => single(Purpose::HostKey, text),
                SshHostKey::Plain(_) => Vec::new(),
            },
        })
    }
}

fn variables<'a>(namespace: &'a Label, spec: &'a SharedSpec) -> impl Iterator<Item = SealedValue<'a>> {
    spec.sealed().map(move |(name, text)| (Purpose::Variable(namespace, name), text))
}
