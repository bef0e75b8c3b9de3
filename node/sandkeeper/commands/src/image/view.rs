//! Images, builds and build logs as text.

use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1::{self, BuildLogKind};
use sandkeeper_system::unix_time;

use crate::sandbox::get::fields_that_are_set;

/// A table whose first column, the namespace, is optional.
fn table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
    with_namespace: bool,
) -> String {
    let first = usize::from(!with_namespace);
    output::table(&header[first..], rows.map(|row| row[first..].to_vec()))
}

/// A table of images.
pub fn images(images: &[v1::Image], with_namespace: bool) -> String {
    if images.is_empty() {
        return "No images.".to_owned();
    }
    let row = |image: &v1::Image| {
        [
            image.namespace.clone(),
            image.name.clone(),
            human::short(image.digest.trim_start_matches("sha256:")),
            human::bytes(image.size_bytes),
            human::age(image.create_time, unix_time::now_nanos()),
            shared(image),
            index(image).to_owned(),
        ]
    };
    table(
        ["NAMESPACE", "NAME", "DIGEST", "SIZE", "AGE", "SHARED", "INDEX"],
        images.iter().map(row),
        with_namespace,
    )
}

/// The fields of an image, one per line.
pub fn image(image: &v1::Image) -> String {
    output::fields([
        ("name", image.name.clone()),
        ("namespace", image.namespace.clone()),
        ("digest", image.digest.clone()),
        ("media type", image.media_type.clone()),
        ("size", human::bytes(image.size_bytes)),
        ("shared", shared(image)),
        ("index", index_details(image)),
        ("tagged", human::moment_and_age(image.create_time, unix_time::now_nanos())),
    ])
}

fn index(image: &v1::Image) -> &'static str {
    match image.index_status() {
        v1::ImageIndexStatus::Unspecified => "none",
        v1::ImageIndexStatus::Waiting => "waiting",
        v1::ImageIndexStatus::Indexing => "indexing",
        v1::ImageIndexStatus::Ready => "ready",
        v1::ImageIndexStatus::Failed => "failed",
    }
}

fn index_details(image: &v1::Image) -> String {
    match image.index_status() {
        v1::ImageIndexStatus::Waiting => {
            "waiting for an agent in the control nodes' `index_agents`".to_owned()
        }
        v1::ImageIndexStatus::Failed => {
            format!("failed: {}; pull or tag it again to retry", image.index_failure)
        }
        _ => index(image).to_owned(),
    }
}

fn shared(image: &v1::Image) -> String {
    if image.shared { "yes" } else { "no" }.to_owned()
}

/// A table of builds.
pub fn builds(builds: &[v1::Build], with_namespace: bool) -> String {
    if builds.is_empty() {
        return "No builds.".to_owned();
    }
    let row = |build: &v1::Build| {
        [
            build.namespace.clone(),
            build.build_id.clone(),
            status(build).to_owned(),
            human::age(build.create_time, unix_time::now_nanos()),
            duration(build),
            human::or_none(&build.images.join(",")),
            human::or_none(&build.templates.join(",")),
        ]
    };
    table(
        ["NAMESPACE", "ID", "STATUS", "AGE", "DURATION", "IMAGES", "TEMPLATES"],
        builds.iter().map(row),
        with_namespace,
    )
}

/// The fields of a build that are set, one per line.
pub fn build(build: &v1::Build) -> String {
    fields_that_are_set(vec![
        ("id", build.build_id.clone()),
        ("namespace", build.namespace.clone()),
        ("status", status(build).to_owned()),
        ("reason", build.reason.clone()),
        ("images", build.images.join(", ")),
        ("templates", build.templates.join(", ")),
        ("digest", build.digest.clone()),
        ("agent", build.agent_id.clone()),
        ("sandbox id", build.sandbox_id.clone()),
        ("created", human::moment_and_age(build.create_time, unix_time::now_nanos())),
        ("duration", duration(build)),
        ("failure", build.failure.as_ref().map_or_default(|failure| failure.message.clone())),
    ])
}

/// A build's status, such as `RUNNING`.
fn status(build: &v1::Build) -> &'static str {
    build.status().as_str_name().trim_start_matches("BUILD_STATUS_")
}

/// How long a build took, or has taken so far.
pub fn duration(build: &v1::Build) -> String {
    human::age(
        build.create_time,
        if build.finish_time == 0 { unix_time::now_nanos() } else { build.finish_time },
    )
}

/// One line of a build's log.
pub fn log_line(entry: &v1::BuildLogEntry) -> String {
    let text = &entry.text;
    match entry.kind() {
        BuildLogKind::Step => text.clone(),
        BuildLogKind::CachedStep => format!("{text} (cached)"),
        BuildLogKind::Warning => format!("warning: {text}"),
        BuildLogKind::Output | BuildLogKind::Unspecified => format!("  {}", without_styles(text)),
    }
}

/// Removes the sequences for colours and cursor movement, which would otherwise be printed escaped.
pub fn without_styles(text: &str) -> String {
    let mut parts = text.split("\x1b[");
    let first = parts.next();
    let rest = parts.filter_map(|part| Some(part.split_once(|c| !matches!(c, ' '..='?'))?.1));
    first.into_iter().chain(rest).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn styles_are_removed_from_output() {
        assert_eq!(without_styles("a [1] \x1b[1;31mréd\x1b[m\x1b[?25h 2\x1b[3"), "a [1] réd 2");
    }
}
