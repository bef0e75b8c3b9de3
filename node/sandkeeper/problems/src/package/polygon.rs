//! Reads a full package of Polygon, which `problem.xml` describes.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use sandkeeper_cli_base::output::note;
use sandkeeper_client::v1::{self, GroupScoring};

use super::warnings::warning;
use super::xml::Element;
use crate::expectation::{
    ACCEPTED, COMPILE, Expectation, MEMORY, OUTPUT, PARTIAL, PASSED, Rule, TIME, WRONG,
};
use crate::problem::{Jury, MAX_LANGUAGES, MAX_POINTS, MAX_TESTS, Problem, Solution, Test};
use crate::source::{HEADER_EXTENSIONS, Source};
use crate::tree::{Tree, base_name, extension};

pub const DESCRIPTOR: &str = "problem.xml";

pub fn read(tree: &Tree) -> Result<Problem> {
    let text = tree.text(DESCRIPTOR)?;
    Element::parse(&text).and_then(|root| interpret(tree, &root)).context(DESCRIPTOR)
}

fn interpret(tree: &Tree, root: &Element) -> Result<Problem> {
    let judging = root.one("judging")?;
    let mut problem = Problem::default();
    ensure!(matches!(judging.get("run-count"), "" | "1"), "a run-count above 1 is not supported");
    ensure!(root.all("assets/scorer").is_empty(), "<scorer> is not supported");
    let sets = judging.all("testset");
    let set = sets
        .iter()
        .find(|set| set.get("name") == "tests")
        .or(sets.first())
        .context("<testset> is missing")?;
    for other in sets.iter().filter(|other| other.get("name") != set.get("name")) {
        warning(&format!("{DESCRIPTOR}: only one testset is judged, so {} is not", other.get("name")));
    }
    problem.limits.cpu_time = Some(Duration::from_millis(set.one("time-limit")?.count()?));
    problem.limits.memory = Some(set.one("memory-limit")?.count()?);
    let file =
        |key| Some(judging.get(key)).filter(|name| !["stdin", "stdout"].contains(name)).unwrap_or_default();
    problem.task.input_file = file("input-file").into();
    problem.task.output_file = file("output-file").into();
    problem.task.unlimited_stderr = true;
    problem.tests = tests(tree, set)?;
    problem.task.groups = groups(set, &mut problem.tests)?;

    let max_points = (judging.get("treat-points-from-checker-as-percent") == "true").then_some(100.0);
    for (role, jury) in [("checker", &mut problem.checker), ("interactor", &mut problem.interactor)] {
        let Some(asset) = root.all(&format!("assets/{role}")).pop() else { continue };
        ensure!(
            matches!(asset.get("type"), "" | "testlib"),
            "the {role} type {} is not supported",
            asset.get("type")
        );
        let mut source = program(tree, asset)?;
        for resource in root.all("files/resources/file") {
            let path = resource.get("path");
            // Resources are shared by all of the package's programs, so take those that this one may include or import.
            let is_module = extension(path) == "py" && extension(&source.name) == "py";
            if HEADER_EXTENSIONS.contains(&extension(path)) || is_module || serves(resource, role) {
                source.files.push(tree.load(path, base_name(path))?);
            }
        }
        *jury = Some(Jury { source, program: v1::JobProgram { max_points, ..Default::default() } });
    }
    problem.included = graders(tree, root)?;
    let is_scored = problem.tests.iter().any(|test| test.case.points.is_some());
    for solution in root.all("assets/solutions/solution") {
        let source = program(tree, solution)?;
        let tag = solution.get("tag");
        if ["do-not-run", "failed"].contains(&tag) {
            note(format!("{} has the tag {tag}, and is not judged.", source.name));
        } else {
            problem.solutions.push(Solution { source, expected: expectation(tag, is_scored) });
        }
    }
    if !root.all("assets/validators/validator").is_empty() {
        note("The package's input validators are not run.");
    }
    for asset in root.all("assets").into_iter().flat_map(|assets| &assets.children) {
        if !["checker", "interactor", "validators", "validator", "solutions"].contains(&asset.name.as_str()) {
            warning(&format!("{DESCRIPTOR}: <{}> is not supported, and has no effect", asset.name));
        }
    }
    Ok(problem)
}

fn tests(tree: &Tree, set: &Element) -> Result<Vec<Test>> {
    let described = set.all("tests/test");
    let count = set.one("test-count")?.count()? as usize;
    ensure!(count <= MAX_TESTS, "{count} tests exceed the limit of {MAX_TESTS}");
    let test = |index: usize| {
        let find = |key| {
            let name =
                expand(set.one(key)?.text.trim(), index + 1).with_context(|| format!("<{key}> has no %d"))?;
            ensure!(
                tree.has(&name) || name.contains(".."),
                "{name} is missing; download the full package for Linux or Windows, because generators are not run"
            );
            Ok((tree.resolve(&name)?, name))
        };
        let (input, name) = find("input-path-pattern")?;
        let (answer, _) = find("answer-path-pattern")?;
        let mut case = v1::JobCase::default();
        if let Some(test) = described.get(index) {
            test.get("group").clone_into(&mut case.group);
            case.points = points(test)?;
        }
        Ok(Test { name, input, answer: Some(answer), case })
    };
    (0..count).map(test).collect()
}

/// Replaces `%d` or `%02d`.
fn expand(pattern: &str, number: usize) -> Option<String> {
    let (before, rest) = pattern.split_once('%')?;
    let (width, after) = rest.split_once('d')?;
    let width = if width.is_empty() { 0 } else { width.parse::<u8>().ok()?.into() };
    Some(format!("{before}{number:0width$}{after}"))
}

fn points(element: &Element) -> Result<Option<f64>> {
    let parse = |text: &str| text.parse().ok().filter(|points: &f64| (0.0..=MAX_POINTS).contains(points));
    let text = Some(element.get("points")).filter(|text| !text.is_empty());
    text.map(|text| {
        parse(text).with_context(|| format!("points=\"{text}\" is not a number from 0 to {MAX_POINTS:e}"))
    })
    .transpose()
}

/// Each test of a complete group gets all of the group's points, because the minimum counts.
fn groups(set: &Element, tests: &mut [Test]) -> Result<Vec<v1::CaseGroup>> {
    let declared = set.all("groups/group");
    let mut groups = Vec::<v1::CaseGroup>::new();
    let is_scored = tests.iter().any(|test| test.case.points.is_some())
        || declared.iter().any(|group| !group.get("points").is_empty());
    // Groups are listed in the order of their first tests. Without points they are dropped.
    for Test { case, .. } in &mut *tests {
        if !is_scored {
            case.group.clear();
            continue;
        }
        case.points.get_or_insert(0.0);
        if !case.group.is_empty() && groups.iter().all(|group| group.name != case.group) {
            let name = case.group.clone();
            let scoring = GroupScoring::Sum.into();
            groups.push(v1::CaseGroup { name, scoring, ..Default::default() });
        }
    }
    for group in &mut groups {
        let Some(element) = declared.iter().find(|element| element.get("name") == group.name) else {
            continue;
        };
        // A group without tests is not in the job, so nothing can depend on it.
        let needed =
            element.all("dependencies/dependency").into_iter().map(|other| other.get("group").to_owned());
        group.depends_on = needed.filter(|name| tests.iter().any(|test| test.case.group == *name)).collect();
        match element.get("points-policy") {
            "" | "each-test" => continue,
            "complete-group" => group.set_scoring(GroupScoring::Min),
            other => bail!("the points-policy {other} is not supported"),
        }
        let own: Vec<_> =
            tests.iter_mut().map(|test| &mut test.case).filter(|case| case.group == group.name).collect();
        let all = points(element)?.unwrap_or(own.iter().filter_map(|case| case.points).sum());
        for case in own {
            case.points = Some(all);
        }
    }
    Ok(groups)
}

fn program(tree: &Tree, asset: &Element) -> Result<Source> {
    let source = asset.one("source")?;
    let kind = source.get("type");
    Ok(Source {
        language: language(kind),
        prefers_pypy: kind.starts_with("python.pypy"),
        cpp_standard: cpp_standard(kind),
        ..Source::read_in(tree, source.get("path"))?
    })
}

/// The standard in a type such as `cpp.g++17` or `cpp.gcc14-64-msys2-g++23`.
fn cpp_standard(kind: &str) -> Option<u8> {
    kind.rsplit_once("g++")?.1.get(..2)?.parse().ok()
}

/// Translates a type such as `cpp.g++17` or `java8`. For others, the extension decides.
fn language(kind: &str) -> Option<String> {
    let name = match kind.split(|letter: char| !letter.is_ascii_alphabetic()).next()? {
        "python" if matches!(kind, "python.2" | "python.pypy2") => "python2",
        name @ ("c" | "cpp" | "java" | "python") => name,
        _ => return None,
    };
    Some(name.to_owned())
}

fn serves(resource: &Element, asset: &str) -> bool {
    resource.all("assets/asset").iter().any(|own| own.get("name") == asset)
}

/// The resources that are compiled with solutions, by language.
fn graders(tree: &Tree, root: &Element) -> Result<Vec<Source>> {
    let mut sources = vec![Source::default()];
    for resource in
        root.all("files/resources/file").into_iter().filter(|resource| serves(resource, "solution"))
    {
        let path = resource.get("path");
        let types = resource.get("for-types");
        let language =
            language(types).or_else(|| (!["", "*"].contains(&types)).then(|| extension(path).to_owned()));
        if sources.iter().all(|source| source.language != language) {
            ensure!(
                sources.len() <= MAX_LANGUAGES,
                "{path} exceeds the limit of {MAX_LANGUAGES} languages for graders"
            );
            sources.push(Source { language: language.clone(), ..sources[0].clone() });
        }
        for source in sources.iter_mut().filter(|source| language.is_none() || source.language == language) {
            source.files.push(tree.load(path, base_name(path))?);
            if resource.get("main") == "true" {
                source.main_file = Some(base_name(path).to_owned());
            }
        }
    }
    Ok(sources)
}

fn expectation(tag: &str, is_scored: bool) -> Expectation {
    let correct = if is_scored { ACCEPTED } else { PASSED };
    let required = match tag {
        "main" | "accepted" => correct,
        "rejected" => !(ACCEPTED | COMPILE),
        "wrong-answer" | "presentation-error" => WRONG | PARTIAL | OUTPUT,
        "time-limit-exceeded" => TIME,
        "memory-limit-exceeded" => MEMORY,
        "time-limit-exceeded-or-accepted" => TIME | correct,
        "time-limit-exceeded-or-memory-limit-exceeded" => TIME | MEMORY,
        _ => return Expectation::new(tag, None),
    };
    Expectation::new(tag, Some(Rule::new(correct | required, required)))
}
