//! Checks how a job's cases are judged and scored.

use std::collections::{BTreeMap, BTreeSet};

use sandkeeper_proto::v1::{self, CheckerStyle};
use sandkeeper_statemachine::limits::check_program;

use crate::services::convert::Fields;

/// The most cases with data of their own.
const MAX_TESTS: usize = 1_000;
/// With links. The result of this many fits into a log entry.
pub(super) const MAX_CASES: usize = 5_000;
/// The agent gets a copy for each link, in one message.
const MAX_LINKED_BYTES: usize = 512 << 10;
pub(super) const MAX_PASSES: u32 = 100;
/// The results of this many groups, with such names, fit into what a job reserves for its details.
const MAX_GROUPS: usize = 256;
const MAX_NAME_BYTES: usize = 128;
/// Keeps every sum finite.
const MAX_POINTS: f64 = 1e15;

/// Rejects settings that would be ignored.
pub(super) fn check(fields: &mut Fields, task: &v1::JobTask) {
    fields.require(
        task.cases.len() <= MAX_CASES && task.cases.len() - task.links().count() <= MAX_TESTS,
        "task.cases",
        format!("must have at most {MAX_TESTS} cases, or {MAX_CASES} with those that link to others"),
    );
    let inline = |data: &Option<v1::JobData>| data.as_ref().map_or(0, |data| data.content.len());
    let linked = task.links().map(|(_, first)| &task.cases[first]);
    fields.require(
        linked.map(|case| inline(&case.stdin) + inline(&case.expected_output)).sum::<usize>()
            <= MAX_LINKED_BYTES,
        "task.cases",
        format!("may link to at most {MAX_LINKED_BYTES} bytes of inline data in all; use blobs"),
    );
    let has_stdin = !task.stdin.is_empty() || task.stdin_blob.is_some();
    fields.require(task.cases.is_empty() || !has_stdin, "task.stdin", "cannot be combined with cases");
    let comparing = [
        ("task.comparison", task.comparison != 0),
        ("task.tolerance", task.tolerance.is_some()),
        ("task.ignore_case", task.ignore_case),
    ];
    let programs = [("task.checker", task.checker.is_some()), ("task.interactor", task.interactor.is_some())];
    for (field, is_set) in comparing.into_iter().chain(programs) {
        fields.require(!is_set || !task.cases.is_empty(), field, "needs cases");
    }
    let has_program = programs.iter().any(|(_, is_set)| *is_set);
    for (field, is_set) in comparing {
        fields.require(!is_set || !has_program, field, "cannot be combined with a checker or an interactor");
    }
    let comparison = fields.enum_value("task.comparison", task.comparison);
    if let Some(tolerance) = task.tolerance {
        fields.require(
            tolerance.is_finite() && tolerance >= 0.0,
            "task.tolerance",
            "must be a number of at least 0",
        );
        let by_tokens =
            !matches!(comparison, Some(v1::Comparison::Exact | v1::Comparison::Lines | v1::Comparison::Icpc));
        fields.require(by_tokens, "task.tolerance", "needs the comparison by tokens");
    }
    let is_icpc = comparison == Some(v1::Comparison::Icpc);
    fields.require(
        !is_icpc || !task.ignore_case,
        "task.ignore_case",
        "is the default of the comparison icpc",
    );
    for (index, case) in task.cases.iter().enumerate().take(MAX_CASES) {
        if !case.checker_args.is_empty() {
            let field = format!("task.cases[{index}].checker_args");
            fields.require(
                has_program || is_icpc,
                &field,
                "needs a checker, an interactor or the comparison icpc",
            );
            let command = [&["checker".to_owned()], case.checker_args.as_slice()].concat();
            for violation in check_program(&command, &BTreeMap::new(), "").err().into_iter().flatten() {
                fields.refuse(&field, violation.description);
            }
        }
    }
    check_named_files(fields, task);
    check_styles(fields, task);
    check_groups(fields, task);
}

fn check_named_files(fields: &mut Fields, task: &v1::JobTask) {
    let names = [("task.input_file", &task.input_file), ("task.output_file", &task.output_file)];
    for (field, name) in names.into_iter().filter(|(_, name)| !name.is_empty()) {
        fields.require(
            name.len() <= MAX_NAME_BYTES && !name.contains(['/', '\0']) && name != "." && name != "..",
            field,
            format!("must be a file name of at most {MAX_NAME_BYTES} bytes, without a directory"),
        );
        fields.require(!task.cases.is_empty(), field, "needs cases");
        fields.require(task.interactor.is_none(), field, "cannot be combined with an interactor");
        fields.require(task.input_file != task.output_file, field, "must differ from the other file");
    }
}

fn check_styles(fields: &mut Fields, task: &v1::JobTask) {
    for (parent, program) in [("task.checker", &task.checker), ("task.interactor", &task.interactor)] {
        let Some(program) = program else { continue };
        let style = fields.enum_value(&format!("{parent}.style"), program.style);
        let passes = format!("{parent}.max_passes");
        let points = format!("{parent}.max_points");
        fields.require(program.max_passes <= MAX_PASSES, &passes, format!("must be at most {MAX_PASSES}"));
        fields.require(
            program.max_passes <= 1 || style == Some(CheckerStyle::Icpc),
            &passes,
            "needs the style icpc",
        );
        check_points(fields, &points, program.max_points);
        fields.require(program.max_points != Some(0.0), &points, "must be above 0");
    }
    match task.interactor.as_ref().map(|interactor| interactor.style()) {
        Some(CheckerStyle::Cms) => fields.refuse("task.interactor.style", "must be testlib or icpc"),
        Some(CheckerStyle::Icpc) if task.checker.is_some() => {
            fields.refuse(
                "task.checker",
                "cannot follow an interactor of the style icpc, which has no output file",
            );
        }
        _ => {}
    }
}

fn check_groups(fields: &mut Fields, task: &v1::JobTask) {
    fields.require(
        task.groups.len() <= MAX_GROUPS,
        "task.groups",
        format!("must have at most {MAX_GROUPS} groups"),
    );
    let names: BTreeSet<_> = task.groups.iter().map(|group| &group.name).collect();
    let used: BTreeSet<_> = task.cases.iter().map(|case| &case.group).collect();
    fields.require(names.len() == task.groups.len(), "task.groups", "must have different names");
    for (index, group) in task.groups.iter().enumerate().take(MAX_GROUPS) {
        let mut own = Fields::default();
        let is_named = (1..=MAX_NAME_BYTES).contains(&group.name.len());
        own.require(is_named, "name", format!("must have 1 to {MAX_NAME_BYTES} bytes"));
        own.require(used.contains(&group.name), "name", "is the group of no case");
        own.enum_value::<v1::GroupScoring>("scoring", group.scoring);
        check_points(&mut own, "points", group.points);
        let are_known = group.depends_on.iter().all(|name| *name != group.name && names.contains(name));
        own.require(
            are_known && group.depends_on.len() <= MAX_GROUPS,
            "depends_on",
            "must name other groups",
        );
        fields.merge(&format!("task.groups[{index}]."), own);
    }
    for (index, case) in task.cases.iter().enumerate().take(MAX_CASES) {
        check_points(fields, &format!("task.cases[{index}].points"), case.points);
        if !case.group.is_empty() && !names.contains(&case.group) {
            fields.refuse(&format!("task.cases[{index}].group"), "must name one of the groups");
        }
    }
}

fn check_points(fields: &mut Fields, field: &str, points: Option<f64>) {
    if points.is_some_and(|points| !(0.0..=MAX_POINTS).contains(&points)) {
        fields.refuse(field, format!("must be from 0 to {MAX_POINTS:e}"));
    }
}
