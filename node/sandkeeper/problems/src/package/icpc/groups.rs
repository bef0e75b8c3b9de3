//! Turns the directories of a scoring problem in the format 2025-09 into the groups of a job, whose scores add up.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use sandkeeper_cli_base::parse::ParseError;
use sandkeeper_client::v1::{self, GroupScoring};

use super::settings::{Settings, number};
use crate::problem::Test;
use crate::tree::parent;

const SAMPLE: &str = "sample";
const SECRET: &str = "secret";
const DEFAULT_POINTS: f64 = 100.0;

/// By their paths in `data`, which itself has the empty one.
pub type Directories = BTreeMap<String, Scoring>;

/// How one directory is scored.
pub struct Scoring {
    has_settings: bool,
    /// Infinite if it is `unbounded`.
    max_score: Option<f64>,
    aggregation: Option<GroupScoring>,
    required: Vec<String>,
}

impl Scoring {
    pub fn read(settings: &mut Settings, has_settings: bool) -> Result<Self> {
        let score = |text: &str| if text == "unbounded" { Ok(f64::INFINITY) } else { number(text) };
        let aggregation = |text: &str| match text {
            "sum" => Ok(GroupScoring::Sum),
            "min" | "pass-fail" => Ok(GroupScoring::Min),
            _ => Err(ParseError::from(format!("expected pass-fail, sum or min, found `{text:.60}`"))),
        };
        // The drafts have these in a mapping.
        let mut draft = settings.mapping("scoring")?;
        let scoring = Self {
            has_settings,
            max_score: settings.value("max_score", score)?.or(draft.value("score", score)?),
            aggregation: settings
                .value("score_aggregation", aggregation)?
                .or(draft.value("aggregation", aggregation)?),
            required: settings.words("require_pass")?.or(draft.words("require_pass")?).unwrap_or_default(),
        };
        draft.finish("");
        Ok(scoring)
    }

    pub fn is_set(&self) -> bool {
        self.max_score.is_some() || self.aggregation.is_some() || !self.required.is_empty()
    }
}

/// Gives each test its group.
pub fn assign(directories: &Directories, tests: &mut [Test]) -> Result<Vec<v1::CaseGroup>> {
    let mut groups = Vec::<v1::CaseGroup>::new();
    for test in tests {
        let name = group_name(directories, &test.name);
        if groups.iter().all(|known| known.name != name) {
            groups.push(group(directories, name, &groups)?);
        }
        test.case.group = name.to_owned();
    }
    Ok(groups)
}

/// The innermost directory with settings around a test.
fn group_name<'a>(directories: &Directories, test: &'a str) -> &'a str {
    let around: Vec<_> = test.match_indices('/').map(|(end, _)| &test[..end]).collect();
    if around[0] == SAMPLE {
        return SAMPLE;
    }
    around[1..].iter().copied().rfind(|name| directories[*name].has_settings).unwrap_or(SECRET)
}

fn group(directories: &Directories, name: &str, earlier: &[v1::CaseGroup]) -> Result<v1::CaseGroup> {
    if name == SAMPLE {
        return Ok(v1::CaseGroup { name: SAMPLE.to_owned(), points: Some(0.0), ..Default::default() });
    }
    let own = &directories[name];
    let secret = &directories[SECRET];
    let is_flat = name == SECRET || (parent(name) == SECRET && secret.aggregation != Some(GroupScoring::Min));
    ensure!(is_flat, "data/{name}: only a sum of the groups directly in data/secret is supported");
    let mut depends_on = [&own.required[..], &secret.required].concat();
    let is_known = |name: &String| earlier.iter().any(|group| group.name == *name);
    depends_on.retain(|name| name != SAMPLE || is_known(name));
    ensure!(depends_on.iter().all(is_known), "data/{name}: require_pass must name earlier groups");
    let (scoring, points) =
        if name == SECRET { (GroupScoring::Sum, DEFAULT_POINTS) } else { (GroupScoring::Min, f64::INFINITY) };
    Ok(v1::CaseGroup {
        name: name.to_owned(),
        scoring: own.aggregation.unwrap_or(scoring).into(),
        points: Some(own.max_score.unwrap_or(points)).filter(|points| points.is_finite()),
        depends_on,
        stop_on_failure: false,
    })
}
