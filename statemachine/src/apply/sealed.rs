//! Replaces the encrypted values of a record.

use std::sync::Arc;

use crate::access::{EgressAuthority, Reencryption, SealedRecord, Secret, SshHostKey};
use crate::image::{BuildProgress, Item, ItemKey};
use crate::spec::named_template::TemplateSpec;
use crate::spec::shared_spec::SharedSpec;
use crate::state::{AccessRecord, EgressRecord, SshRecord, State};

impl State {
    /// Gives a record its new texts, which are in the order of [`Self::sealed_values`]. None: the record or its values do not
    /// exist.
    pub(super) fn reencrypt(&mut self, Reencryption { record, texts, .. }: &Reencryption) -> Option<()> {
        let first = texts.first()?.clone();
        match record {
            SealedRecord::Sandbox(id) => self.change_spec(id, |_, spec| with_texts(spec, texts)),
            SealedRecord::Template(name) => {
                let mut template = self.take_template(name)?;
                set_texts(Arc::make_mut(&mut template.spec), texts);
                self.put_template(template);
            }
            SealedRecord::Build(namespace, id) => {
                let mut record = self.take_catalog_record(namespace, &ItemKey::Build(*id))?;
                let Item::Build(build) = &mut record.item else { return None };
                let BuildProgress::Unfinished(input) = &mut Arc::make_mut(build).progress else {
                    return None;
                };
                let has_build_secrets = input.secrets.is_some();
                input.secrets = has_build_secrets.then_some(first);
                if let Some(spec) = &mut input.template {
                    set_texts(spec, &texts[usize::from(has_build_secrets)..]);
                }
                self.put_catalog_record(record);
            }
            SealedRecord::Secret(namespace, name) => {
                let secret = Secret { sealed: first, ..self.secret(namespace, name)?.clone() };
                self.put_access(&AccessRecord::Egress(EgressRecord::Secret(secret.into())));
            }
            SealedRecord::Authority(replaced) => {
                let authority =
                    Arc::new(EgressAuthority { sealed_key: first, ..self.authority(*replaced)?.clone() });
                self.put_access(&AccessRecord::Egress(match replaced {
                    Some(replaced) => EgressRecord::EarlierAuthority(*replaced, authority),
                    None => EgressRecord::Authority(authority),
                }));
            }
            SealedRecord::Memory(id) => {
                let mut volume = self.take_volume(id)?;
                volume.memory.as_mut()?.key = first;
                self.put_volume(volume);
            }
            SealedRecord::SigningKey(name) => {
                let mut token = self.take_token(name)?;
                Arc::make_mut(&mut token).signing_key = Some(first);
                self.put_access(&AccessRecord::Token(token));
            }
            SealedRecord::HostKey => {
                self.put_access(&AccessRecord::Ssh(SshRecord::HostKey(SshHostKey::Sealed(first))));
            }
        }
        Some(())
    }
}

fn set_texts(spec: &mut TemplateSpec, texts: &[String]) {
    spec.instance.template = with_texts(&spec.instance.template, texts).into();
}

fn with_texts(spec: &SharedSpec, texts: &[String]) -> SharedSpec {
    let secrets = spec.sealed().zip(texts).map(|((name, _), text)| (name, text.as_str()));
    SharedSpec { secrets: spec.secrets.is_some().then(|| secrets.collect()), ..spec.clone() }
}
