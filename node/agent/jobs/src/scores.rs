//! Scores cases and their groups, and sums them up. This module does no I/O.

use std::collections::BTreeSet;

use sandkeeper_proto::v1::{self, CaseStatus, CheckerStyle, GroupScoring};

/// A checker prints its points with few digits, so this share of a case's points counts as all of them.
const FULL: f64 = 1.0 - 1e-9;

/// The score that a checker awards for a case.
#[derive(Clone, Copy)]
pub(super) enum Award {
    Points(f64),
    /// A part of the case's points.
    Share(f64),
}

/// The scoring of one job.
pub(super) struct Scores<'a> {
    task: &'a v1::JobTask,
    /// The groups with a case that has not passed.
    failed: BTreeSet<&'a str>,
}

impl<'a> Scores<'a> {
    pub(super) fn new(task: &'a v1::JobTask) -> Self {
        Self { task, failed: BTreeSet::new() }
    }

    /// Whether the earlier cases leave no reason to run this one.
    pub(super) fn skips(&self, case: &v1::JobCase) -> bool {
        self.group_of(case).is_some_and(|group| {
            self.is_blocked(group) || (group.stop_on_failure && self.failed.contains(&*group.name))
        })
    }

    /// Applies an award to a case's result. A checker that has only scored it gives the status `PartiallyAccepted`.
    pub(super) fn record(
        &mut self,
        case: &'a v1::JobCase,
        result: &mut v1::CaseResult,
        award: Option<Award>,
    ) {
        if let Some(award) = award.filter(|_| passes(result)) {
            let (score, is_full) = match (award, self.points(case)) {
                (Award::Share(share), most) => (share.min(1.0) * most.unwrap_or(1.0), share >= FULL),
                (Award::Points(points), Some(most)) => (points.min(most), points >= most * FULL),
                (Award::Points(points), None) => (points, result.status() == CaseStatus::Accepted),
            };
            let (Award::Points(given) | Award::Share(given)) = award;
            result.score = Some(score);
            result.set_status(match result.status() {
                _ if is_full => CaseStatus::Accepted,
                CaseStatus::PartiallyAccepted if given == 0.0 => CaseStatus::WrongAnswer,
                _ => CaseStatus::PartiallyAccepted,
            });
        }
        if !passes(result) {
            self.failed.insert(&case.group);
        }
    }

    /// Adds the cases that were not reached, the scores, and the summaries.
    pub(super) fn sum_up(mut self, result: &mut v1::JobResult) {
        let v1::JobTask { cases, groups, .. } = self.task;
        self.failed.extend(cases.iter().skip(result.cases.len()).map(|case| &*case.group));
        result.cases.resize(cases.len(), skipped());
        let summary = result.summary.insert(count(result.cases.iter()));
        if groups.is_empty()
            && cases.iter().zip(&result.cases).all(|(case, run)| case.points.or(run.score).is_none())
        {
            return;
        }
        for (case, run) in cases.iter().zip(&mut result.cases) {
            run.score = run.score.or(Some(if passes(run) { self.points(case).unwrap_or(1.0) } else { 0.0 }));
        }
        let parts = groups.iter().map(|group| self.of_group(group, &result.cases));
        result.groups = parts.collect();
        let others = v1::CaseGroup { scoring: GroupScoring::Sum.into(), ..v1::CaseGroup::default() };
        let others = self.of_group(&others, &result.cases);
        let parts = || result.groups.iter().chain([&others]).filter_map(|group| group.summary);
        summary.score = combine(GroupScoring::Sum, parts().map(|part| part.score));
        summary.max_score = combine(GroupScoring::Sum, parts().map(|part| part.max_score));
    }

    fn of_group(&self, group: &v1::CaseGroup, runs: &[v1::CaseResult]) -> v1::GroupResult {
        let own = || self.task.cases.iter().zip(runs).filter(|(case, _)| case.group == group.name);
        let mut programs = self.task.checker.iter().chain(&self.task.interactor);
        let is_bounded =
            programs.all(|program| program.style() == CheckerStyle::Cms || program.max_points.is_some());
        let score = combine(group.scoring(), own().map(|(_, run)| run.score));
        let summary = v1::CaseSummary {
            score: if self.is_blocked(group) { Some(0.0) } else { score },
            max_score: combine(
                group.scoring(),
                own().map(|(case, _)| self.points(case).or(is_bounded.then_some(1.0))),
            ),
            ..count(own().map(|(_, run)| run))
        };
        v1::GroupResult { name: group.name.clone(), summary: Some(summary) }
    }

    fn group_of(&self, case: &v1::JobCase) -> Option<&'a v1::CaseGroup> {
        self.task.groups.iter().find(|group| group.name == case.group)
    }

    fn is_blocked(&self, group: &v1::CaseGroup) -> bool {
        group.depends_on.iter().any(|name| self.failed.contains(name.as_str()))
    }

    /// What a case is worth, if the job says so.
    fn points(&self, case: &v1::JobCase) -> Option<f64> {
        case.points.or_else(|| {
            let group = self.group_of(case)?;
            let all = self.task.cases.iter();
            let is_shared = group.scoring() == GroupScoring::Sum;
            Some(
                group.points?
                    / if is_shared { all.filter(|it| it.group == group.name).count() as f64 } else { 1.0 },
            )
        })
    }
}

pub(super) fn skipped() -> v1::CaseResult {
    v1::CaseResult { status: CaseStatus::Skipped.into(), ..v1::CaseResult::default() }
}

pub(super) fn passes(run: &v1::CaseResult) -> bool {
    matches!(run.status(), CaseStatus::Accepted | CaseStatus::PartiallyAccepted)
}

fn count<'a>(runs: impl Iterator<Item = &'a v1::CaseResult>) -> v1::CaseSummary {
    let (accepted, others): (Vec<_>, Vec<_>) =
        runs.map(v1::CaseResult::status).partition(|status| *status == CaseStatus::Accepted);
    v1::CaseSummary {
        verdict: others.first().copied().unwrap_or(CaseStatus::Accepted).into(),
        accepted: accepted.len() as u32,
        total: (accepted.len() + others.len()) as u32,
        ..v1::CaseSummary::default()
    }
}

fn combine(scoring: GroupScoring, scores: impl Iterator<Item = Option<f64>>) -> Option<f64> {
    let scores = scores.collect::<Option<Vec<_>>>()?.into_iter();
    let combined = scores.reduce(|a, b| if scoring == GroupScoring::Sum { a + b } else { a.min(b) });
    Some(rounded(combined.unwrap_or(0.0)))
}

/// Keeps 12 digits, so that seven sevenths of 100 points are 100.
fn rounded(score: f64) -> f64 {
    format!("{score:.11e}").parse().unwrap_or(score)
}

#[cfg(test)]
mod tests {
    use CaseStatus::{Accepted, PartiallyAccepted, WrongAnswer};

    use super::*;

    #[test]
    fn an_award_decides_the_status_and_stays_within_the_points() {
        for (points, status, award, expected) in [
            (Some(10.0), PartiallyAccepted, Award::Points(12.0), (Accepted, 10.0)),
            (Some(10.0), PartiallyAccepted, Award::Share(0.5), (PartiallyAccepted, 5.0)),
            (Some(0.0), PartiallyAccepted, Award::Share(0.0), (WrongAnswer, 0.0)),
            (Some(0.0), PartiallyAccepted, Award::Share(1.0), (Accepted, 0.0)),
            (Some(0.0), PartiallyAccepted, Award::Points(0.0), (Accepted, 0.0)),
            (Some(10.0), Accepted, Award::Points(0.0), (PartiallyAccepted, 0.0)),
            (None, PartiallyAccepted, Award::Points(100.0), (PartiallyAccepted, 100.0)),
            (None, Accepted, Award::Points(3.0), (Accepted, 3.0)),
        ] {
            let task = v1::JobTask::default();
            let case = v1::JobCase { points, ..Default::default() };
            let mut run = v1::CaseResult { status: status.into(), ..Default::default() };
            Scores::new(&task).record(&case, &mut run, Some(award));
            assert_eq!((run.status(), run.score.unwrap()), expected);
        }
    }

    #[test]
    fn shared_points_add_up_exactly() {
        for count in [3, 7, 999] {
            let name = "all".to_owned();
            let scoring = GroupScoring::Sum.into();
            let task = v1::JobTask {
                cases: vec![v1::JobCase { group: name.clone(), ..Default::default() }; count],
                groups: vec![v1::CaseGroup { name, scoring, points: Some(100.0), ..Default::default() }],
                ..Default::default()
            };
            let mut scores = Scores::new(&task);
            let mut run = skipped();
            run.set_status(Accepted);
            scores.record(&task.cases[0], &mut run, Some(Award::Share(1.0)));
            let mut result = v1::JobResult { cases: vec![run; count], ..Default::default() };
            scores.sum_up(&mut result);
            assert_eq!(result.summary.map(|all| [all.score, all.max_score]), Some([Some(100.0); 2]));
        }
    }
}
