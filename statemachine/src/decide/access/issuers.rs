//! Adds, updates and deletes issuers.

use std::sync::Arc;

use crate::access::{Issuer, PeopleEvent};
use crate::draft::{Cause, Draft};
use crate::limits::people::{MAX_ISSUERS, check_issuer};
use crate::rejection::Rejection;
use crate::values::ids::Label;

impl Draft {
    pub(super) fn add_issuer(&mut self, cause: &mut Cause, issuer: &Arc<Issuer>) -> Result<(), Rejection> {
        let name = &issuer.name;
        match self.state().issuer(name) {
            Some(known) if known == issuer => Ok(()),
            Some(_) => Err(Rejection::FailedPrecondition(format!(
                "issuer {name} already exists; change it with `sandkeeper issuer update {name}`"
            ))),
            None if self.state().issuers().len() >= MAX_ISSUERS => Err(Rejection::FailedPrecondition(
                format!("the limit of {MAX_ISSUERS} issuers is reached; remove some"),
            )),
            None => self.set_issuer(cause, issuer),
        }
    }

    pub(super) fn update_issuer(&mut self, cause: &mut Cause, issuer: &Arc<Issuer>) -> Result<(), Rejection> {
        let known = self.issuer_named(&issuer.name)?;
        if known == *issuer { Ok(()) } else { self.set_issuer(cause, issuer) }
    }

    fn set_issuer(&mut self, cause: &mut Cause, issuer: &Arc<Issuer>) -> Result<(), Rejection> {
        check_issuer(issuer).map_err(Rejection::Invalid)?;
        let accepts_same_jwts = |other: &&Arc<Issuer>| {
            other.name != issuer.name && other.url == issuer.url && other.audience == issuer.audience
        };
        if let Some(other) = self.state().issuers().find(accepts_same_jwts) {
            return Err(Rejection::FailedPrecondition(format!(
                "issuer {} already has this URL and audience; add the rules to it instead",
                other.name
            )));
        }
        let reason = format!("issuer {}: {}, rules: {}", issuer.name, issuer.url, issuer.rules.len());
        self.push_people(cause, PeopleEvent::IssuerSet(Arc::clone(issuer)), reason);
        Ok(())
    }

    pub(super) fn delete_issuer(&mut self, cause: &mut Cause, name: &Label) -> Result<(), Rejection> {
        self.issuer_named(name)?;
        self.push_people(cause, PeopleEvent::IssuerDeleted(name.clone()), format!("issuer {name}"));
        Ok(())
    }

    pub(super) fn issuer_named(&self, name: &Label) -> Result<Arc<Issuer>, Rejection> {
        self.state().issuer(name).cloned().ok_or_else(|| Rejection::IssuerNotFound(name.clone()))
    }
}
