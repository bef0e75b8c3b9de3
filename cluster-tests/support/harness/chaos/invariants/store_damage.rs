//! I16: damage in the store is reported, is repaired while an agent has the data, and spreads to no new checkpoint.

use std::collections::HashMap;
use std::hash::BuildHasher;

use crate::chaos::violation::{Breach, Check, Invariant};
use crate::chaos::volumes::damage::{Repair, Report};
use crate::chaos::volumes::evidence::Evidence;
use crate::chaos::volumes::model::{Model, Step};

fn breach(what: String) -> Breach {
    Breach::of(Invariant::StoreDamage, what)
}

/// Checks all uploads, reports and repairs. `damaged` has the error of each checkpoint that cannot be read.
pub fn histories(evidence: &Evidence, damaged: &HashMap<String, String, impl BuildHasher>) -> Vec<Check> {
    let uploads = damaged.iter().map(|(name, error)| (name.clone(), upload(evidence, name, error)));
    let reports = evidence.model.damage.reports.iter();
    let reports = reports.map(|found| (format!("report {}", found.revision), report(evidence, found)));
    let repairs = evidence.model.damage.repairs.iter().map(|found| {
        let error = found.checkpoint.as_ref().and_then(|name| damaged.get(name));
        (format!("repair {}", found.revision), repair(evidence, found, error))
    });
    uploads.chain(reports).chain(repairs).collect()
}

/// An upload does not rely on an object that was gone when it began.
fn upload(evidence: &Evidence, name: &str, error: &str) -> Result<(), Breach> {
    let began = evidence.model.checkpoint(name).map_or(0, |checkpoint| checkpoint.uploaded_after);
    match evidence.notes.damage_in(error).and_then(|object| object.evident_since) {
        Some(since) if since < began => Err(breach(format!(
            "a checkpoint relies on a lost object: {name} was uploaded after revision {began}, but since revision \
             {since}, {error}"
        ))
        .at(began)),
        _ => Ok(()),
    }
}

/// A report names an object that a fault has damaged.
fn report(evidence: &Evidence, Report { revision, subject, text }: &Report) -> Result<(), Breach> {
    if evidence.notes.damage_in(text).is_some() {
        return Ok(());
    }
    Err(breach(format!("no fault explains the damage of {subject}: {text}")).at(*revision).about(subject))
}

/// A repair removes the reported damage, and keeps the data. `error` is that of its checkpoint.
fn repair(evidence: &Evidence, repair: &Repair, error: Option<&String>) -> Result<(), Breach> {
    let Repair { revision, subject, text, checkpoint, replaced } = repair;
    let failed = |what: String| Err(breach(what).at(*revision).about(subject));
    let remaining = error.and_then(|error| evidence.notes.damage_in(error));
    if let Some(object) = remaining.filter(|object| text.contains(&object.name)) {
        return failed(format!("{subject} is reported as repaired, but still needs {}", object.name));
    }
    match [replaced, checkpoint].map(|name| evidence.contents.get(name.as_ref()?)) {
        [Some(old), Some(new)] if old != new => {
            failed(format!("the repair of {subject} changed its last record from {old} to {new}"))
        }
        _ => Ok(()),
    }
}

/// Checks that every volume and snapshot with an unreadable checkpoint has reported damage. `unreadable` returns the
/// error of such a checkpoint. The volumes in `repairable` had a copy on an agent at `revision`. They must be whole,
/// unless their pins were broken since.
///
/// # Errors
/// If damage is not reported, or not repaired.
pub fn handled<'a>(
    model: &Model,
    unreadable: impl Fn(&str) -> Option<&'a String>,
    repairable: &[(String, u64)],
) -> Result<(), Breach> {
    for (subject, checkpoint) in model.referrers() {
        let (error, is_reported) = (unreadable(&checkpoint.name), model.damage.is_damaged(subject));
        let has_copy =
            repairable.iter().any(|(id, since)| id == subject && !is_pin_broken(model, id, *since));
        let what = match error {
            Some(error) if !is_reported => format!("no event reports that {subject} is damaged: {error}"),
            _ if is_reported && has_copy => {
                format!("{subject} is not repaired, although an agent had its data")
            }
            _ => continue,
        };
        return Err(breach(what).about(subject));
    }
    Ok(())
}

fn is_pin_broken(model: &Model, volume_id: &str, since: u64) -> bool {
    let mut steps = model.volumes.get(volume_id).into_iter().flat_map(|volume| &volume.steps);
    steps.any(|(revision, step)| *revision > since && matches!(step, Step::Based(_)))
}

#[cfg(test)]
mod tests {
    use sandkeeper_client::v1::EventType::{
        self, VolumeAttached, VolumeCheckpointed, VolumeCreated, VolumeDamaged, VolumeDetached,
        VolumePinBroken, VolumeRepaired,
    };
    use sandkeeper_client::v1::{Checkpoint, Volume};

    use super::*;
    use crate::chaos::invariants::testing::{contents, failed, of_volume, runs};
    use crate::chaos::volumes::notes::{DamagedObject, Notes};

    const ERROR: &str = "object p.pack is missing";

    /// Volume "v" is attached, gets checkpoint `c1` at revision 3, and then has these events. Each has the name of a
    /// checkpoint, the description of damage, or nothing.
    fn model(events: &[(EventType, &str)]) -> Model {
        let first = [(VolumeCreated, ""), (VolumeAttached, ""), (VolumeCheckpointed, "c1")];
        let mut model = Model::default();
        for (revision, &(kind, text)) in (1..).zip(first.iter().chain(events)) {
            let mut volume = Volume { volume_id: "v".into(), ..Volume::default() };
            if kind == VolumeDamaged {
                volume.damage = text.into();
            } else if !text.is_empty() {
                volume.last_checkpoint = Some(Checkpoint { name: text.into(), ..Checkpoint::default() });
            }
            model.apply(&of_volume(revision, kind), &volume, |_, _| false).unwrap();
        }
        model
    }

    /// The number of violations if these checkpoints need the damaged pack.
    fn violations(events: &[(EventType, &str)], damaged: &[&str], evident_since: Option<u64>) -> usize {
        let damaged_objects = vec![DamagedObject { name: "p.pack".into(), evident_since }];
        let notes = &Notes { damaged_objects, ..Notes::default() };
        let evidence = Evidence { model: &model(events), runs: &runs(&[]), contents: &contents(), notes };
        let damaged: HashMap<_, _> = damaged.iter().map(|name| ((*name).into(), ERROR.into())).collect();
        failed(&histories(&evidence, &damaged))
    }

    #[test]
    fn only_an_upload_that_may_have_begun_before_the_loss_can_need_the_object() {
        let events = [(VolumeCheckpointed, "c2"), (VolumeCheckpointed, "c3")];
        assert_eq!(violations(&events, &["c1", "c2"], Some(3)), 0);
        assert_eq!(violations(&events, &["c1", "c2", "c3"], Some(3)), 1);
        assert_eq!(violations(&events, &["c1", "c2", "c3"], None), 0, "an upload reads no packs");
    }

    #[test]
    fn reports_and_repairs_must_be_true() {
        let events = [(VolumeDamaged, ERROR), (VolumeCheckpointed, "c2"), (VolumeRepaired, "")];
        assert_eq!(violations(&events, &["c1"], None), 0);
        assert_eq!(violations(&events, &["c1", "c2"], None), 1, "the damage remains");
        assert_eq!(violations(&[(VolumeDamaged, "object other.pack is missing")], &[], None), 1);
        assert_eq!(
            violations(&[(VolumeDamaged, ERROR), (VolumeRepaired, "c2")], &["c1"], None),
            1,
            "other data"
        );
    }

    #[test]
    fn damage_is_reported_and_is_repaired_if_an_agent_has_the_data() {
        let error = ERROR.to_owned();
        let is_handled = |events: &[(EventType, &str)], has_copy: bool| {
            let repairable = Vec::from_iter(has_copy.then(|| ("v".to_owned(), 3)));
            handled(&model(events), |name| (name == "c1").then_some(&error), &repairable).is_ok()
        };
        assert!(!is_handled(&[], false));
        assert!(is_handled(&[(VolumeDamaged, ERROR)], false));
        assert!(!is_handled(&[(VolumeDamaged, ERROR)], true));
        assert!(is_handled(&[(VolumeCheckpointed, "c2")], true));
        assert!(is_handled(&[(VolumeDamaged, ERROR), (VolumeRepaired, "c2")], true));
        assert!(is_handled(&[(VolumeDamaged, ERROR), (VolumeDetached, ""), (VolumePinBroken, "")], true));
    }
}
