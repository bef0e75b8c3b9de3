//! Turns the tree of a scoring problem's directories into the flat groups of a job, whose scores add up.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use sandkeeper_client::v1::{self, GroupScoring};

use super::settings::{Settings, number};
use crate::cmd::judge::problem::Test;
use crate::cmd::judge::tree::parent;
use crate::output::warning;

const SAMPLE: &str = "sample";
const SECRET: &str = "secret";
const DEFAULT_POINTS: f64 = 100.0;

/// By their paths in `data`, which itself has the empty one.
pub type Directories = BTreeMap<String, Grading>;

#[derive(Clone, Copy)]
pub struct Scoring {
    pub is_legacy: bool,
    pub has_custom_scores: bool,
}

/// How one directory is scored.
pub struct Grading {
    legacy: Legacy,
    has_settings: bool,
    /// Infinite if it is `unbounded`.
    max_score: Option<f64>,
    aggregation: Option<GroupScoring>,
    required: Vec<String>,
}

/// The settings of the legacy format, which subdirectories inherit.
#[derive(Clone, Default, PartialEq)]
struct Legacy {
    on_reject: Option<String>,
    grading: Option<String>,
    flags: Vec<String>,
    accept_score: Option<f64>,
    reject_score: Option<f64>,
}

impl Grading {
    pub fn read(settings: &mut Settings, parent: Option<&Self>, has_settings: bool) -> Result<Self> {
        let inherited = parent.map(|parent| parent.legacy.clone()).unwrap_or_default();
        let legacy = Legacy {
            on_reject: settings.text("on_reject")?.or(inherited.on_reject),
            grading: settings.text("grading")?.or(inherited.grading),
            flags: settings.words("grader_flags")?.unwrap_or(inherited.flags),
            accept_score: settings.value("accept_score", number)?.or(inherited.accept_score),
            reject_score: settings.value("reject_score", crate::parse::number)?.or(inherited.reject_score),
        };
        let score = |text: &str| if text == "unbounded" { Ok(f64::INFINITY) } else { number(text) };
        let aggregation = |text: &str| match text {
            "sum" => Ok(GroupScoring::Sum),
            "min" | "pass-fail" => Ok(GroupScoring::Min),
            _ => Err(format!("expected pass-fail, sum or min, found `{text}`")),
        };
        // The drafts have these in a mapping.
        let mut draft = settings.mapping("scoring")?;
        let grading = Self {
            legacy,
            has_settings,
            max_score: settings.value("max_score", score)?.or(draft.value("score", score)?),
            aggregation: settings
                .value("score_aggregation", aggregation)?
                .or(draft.value("aggregation", aggregation)?),
            required: settings.words("require_pass")?.or(draft.words("require_pass")?).unwrap_or_default(),
        };
        draft.finish("");
        Ok(grading)
    }
}

impl Legacy {
    fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|own| own == flag)
    }

    fn mode(&self) -> &str {
        self.flags
            .iter()
            .map(String::as_str)
            .rfind(|flag| ["sum", "min", "avg", "max"].contains(flag))
            .unwrap_or("sum")
    }

    fn breaks(&self) -> bool {
        self.on_reject.as_deref() != Some("continue")
    }
}

/// Gives each test its group and points. If flat groups cannot express the package's scoring, it warns and returns none.
pub fn assign(scoring: Scoring, directories: &Directories, tests: &mut [Test]) -> Vec<v1::CaseGroup> {
    let is_legacy = scoring.is_legacy || directories.values().any(|own| own.legacy != Legacy::default());
    let (mut groups, mut places) = (Vec::<v1::CaseGroup>::new(), Vec::new());
    for test in &*tests {
        let placed = if is_legacy {
            legacy_group(directories, &test.name, &groups, scoring.has_custom_scores)
        } else {
            current_group(directories, &test.name, &groups).map(|group| (group, None))
        };
        let Ok((group, points)) =
            placed.map_err(|error| warning(&format!("{error}, so the groups are not scored")))
        else {
            return Vec::new();
        };
        places.push((group.name.clone(), points));
        if groups.iter().all(|known| known.name != group.name) {
            groups.push(group);
        }
    }
    for (test, place) in tests.iter_mut().zip(places) {
        (test.case.group, test.case.points) = place;
    }
    groups
}

/// The directories around a test, from `data` inwards.
fn ancestors(test: &str) -> Vec<&str> {
    [""].into_iter().chain(test.match_indices('/').map(|(end, _)| &test[..end])).collect()
}

fn current_group(directories: &Directories, test: &str, earlier: &[v1::CaseGroup]) -> Result<v1::CaseGroup> {
    let around = ancestors(test);
    if around[1] == SAMPLE {
        return Ok(v1::CaseGroup { name: SAMPLE.to_owned(), points: Some(0.0), ..Default::default() });
    }
    let name = around[2..].iter().copied().rfind(|name| directories[*name].has_settings).unwrap_or(SECRET);
    let (own, secret) = (&directories[name], &directories[SECRET]);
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

/// The outermost directory that takes a minimum, or else the test's own. Also returns the test's points.
fn legacy_group(
    directories: &Directories,
    test: &str,
    earlier: &[v1::CaseGroup],
    has_custom_scores: bool,
) -> Result<(v1::CaseGroup, Option<f64>)> {
    let (mut around, of) = (ancestors(test), |name: &str| &directories[name].legacy);
    let ignores_sample = of("").has("ignore_sample");
    if ignores_sample && around[1] == SAMPLE {
        return Ok((v1::CaseGroup { name: SAMPLE.to_owned(), ..Default::default() }, Some(0.0)));
    }
    ensure!(of("").grading.as_deref() != Some("custom"), "data: a custom grader is not supported");
    around.drain(..usize::from(ignores_sample));
    let minimum = around.iter().position(|name| of(name).mode() == "min");
    for (depth, name) in around.iter().enumerate() {
        let (own, expected) =
            (of(name), if minimum.is_some_and(|from| depth >= from) { "min" } else { "sum" });
        ensure!(own.grading.as_deref() != Some("custom"), "data/{name}: a custom grader is not supported");
        ensure!(
            own.reject_score.is_none_or(|score| score == 0.0),
            "data/{name}: reject_score is not supported"
        );
        ensure!(own.mode() == expected, "data/{name}: the grader flag {} is not supported there", own.mode());
    }
    let name = minimum.map_or(parent(test), |depth| around[depth]);
    // A rejection travels outwards until a directory forgives it, and ends each directory with `on_reject: break`.
    let ends_this = |other: &&v1::CaseGroup| {
        let inside = format!("{}/", other.name);
        let mut outwards = ancestors(&inside).into_iter().rev();
        let forgives = |name: &str| of(name).has("always_accept") || of(name).has("accept_if_any_accepted");
        let reached = outwards.find(|name| around.contains(name) || forgives(name));
        reached.is_some_and(|name| around.contains(&name) && of(name).breaks())
    };
    let group = v1::CaseGroup {
        name: if name.is_empty() { "data" } else { name }.to_owned(),
        scoring: if minimum.is_some() { GroupScoring::Min } else { GroupScoring::Sum }.into(),
        points: None,
        depends_on: earlier
            .iter()
            .filter(|_| !name.is_empty())
            .filter(ends_this)
            .map(|other| other.name.clone())
            .collect(),
        stop_on_failure: of(name).breaks(),
    };
    Ok((group, (!has_custom_scores).then(|| of(parent(test)).accept_score.unwrap_or(1.0))))
}
