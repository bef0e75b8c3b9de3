//! `sandkeeper create --batch`: creates all sandboxes in a file, or none.

use std::collections::HashMap;
use std::path::Path;

use prost::Message as _;
use sandkeeper_async::try_blocking;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::{note, with_progress};
use sandkeeper_cli_base::text_file;
use sandkeeper_client::v1;
use sandkeeper_proto::MAX_MESSAGE_BYTES;

use super::fit;
use crate::input::{self, Entry};
use crate::target;

/// The largest file in bytes. The largest request fits even as indented JSON in UTF-16.
const MAX_FILE: u64 = 32 * 1024 * 1024;

/// Creates the sandboxes and prints them.
pub async fn run(
    file: &Path,
    request_id: String,
    require_fit: bool,
    context: &Context,
) -> Result<(), CliError> {
    let path = file.to_owned();
    let entries = try_blocking(move || read(&path)).await.map_err(anyhow::Error::from)??;
    let invalid = |problem: String| CliError::Usage(format!("{}: {problem}", text_file::name(file)));
    let namespace = namespace(&entries, context.chosen_namespace(), &context.namespace()).map_err(invalid)?;
    entries.iter().flat_map(|entry| &entry.warnings).for_each(note);
    let what = format!("creating {} sandboxes", entries.len());
    let creates = entries.into_iter().map(|entry| entry.create).collect();
    let request = v1::BatchCreateSandboxesRequest { request_id, namespace, creates };
    if request.encoded_len() > MAX_MESSAGE_BYTES {
        let problem =
            "the request exceeds the batch limit of 1 MiB; split it into several batches, or use --stream";
        return Err(invalid(problem.to_owned()));
    }
    if let Some(conflict) = shared_volume(&request) {
        return Err(invalid(conflict));
    }
    let at_once = require_fit.then(|| v1::BatchCreateSandboxesRequest {
        creates: request.creates.iter().map(fit::without_wait).collect(),
        ..request.clone()
    });
    let size = if let [only] = &request.creates[..] { only.resources } else { None };
    let create = Box::pin(fit::send(&context.client, size, at_once, request, |request| {
        context.client.batch_create(request)
    }));
    let response = with_progress(&what, create).await?;
    if response.duplicate {
        note("This request ID was already processed; showing the original response.");
    }
    context.output.response(&response, |response| target::rows(&response.sandboxes, false))
}

fn read(file: &Path) -> Result<Vec<Entry>, CliError> {
    let text = text_file::read(file, MAX_FILE).map_err(|error| CliError::Usage(format!("{error:#}")))?;
    input::batch(&text).map_err(|error| CliError::Usage(format!("{}: {error}", text_file::name(file))))
}

/// The one namespace of the batch. A sandbox that names none is in `fallback`.
fn namespace(entries: &[Entry], selected: Option<String>, fallback: &str) -> Result<String, String> {
    let namespace_of = |entry: &Entry| match entry.create.namespace.as_str() {
        "" => fallback.to_owned(),
        named => named.to_owned(),
    };
    let first = entries.first().map_or_else(|| fallback.to_owned(), namespace_of);
    if let Some(entry) = entries.iter().find(|entry| namespace_of(entry) != first) {
        return Err(format!(
            "line {}: {} is in namespace {}, but the first sandbox is in {first}; a batch has one namespace, so split \
             the file or pass -n for the sandboxes that name none",
            entry.line,
            entry.create.name,
            namespace_of(entry)
        ));
    }
    match selected {
        Some(selected) if selected != first => Err(format!(
            "the sandboxes are in namespace {first}, but -n or SANDKEEPER_NAMESPACE selects {selected}; pass -n \
             {first}, or remove `namespace` from the file"
        )),
        _ => Ok(first),
    }
}

/// Describes the first volume that two sandboxes of a batch mount. The server would report it as held by a sandbox
/// that never comes to exist.
fn shared_volume(batch: &v1::BatchCreateSandboxesRequest) -> Option<String> {
    let mut users = HashMap::new();
    for create in &batch.creates {
        for mount in &create.volumes {
            let first = *users.entry(&mount.volume).or_insert(&create.name);
            if *first != create.name {
                return Some(format!(
                    "{first} and {} both mount volume {}, but only one sandbox can hold a volume; give each its own \
                     volume or a home",
                    create.name, mount.volume
                ));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_selects_the_namespace_unless_the_flag_contradicts_it() {
        let namespace_of = |text, flag: Option<&str>| {
            namespace(&input::batch(text).unwrap(), flag.map(str::to_owned), flag.unwrap_or("default"))
        };
        assert_eq!(namespace_of("name: a", None).unwrap(), "default");
        assert_eq!(namespace_of("{name: a, namespace: x}", None).unwrap(), "x");
        assert!(namespace_of("{name: a, namespace: x}", Some("y")).unwrap_err().contains("pass -n x"));
        let mixed = "- {name: a, namespace: x}\n- {name: b}";
        assert_eq!(namespace_of(mixed, Some("x")).unwrap(), "x");
        assert!(namespace_of(mixed, None).unwrap_err().starts_with("line 2: b is in namespace default"));
    }

    #[test]
    fn two_sandboxes_of_a_batch_cannot_share_a_volume() {
        let conflict = |text| {
            shared_volume(&v1::BatchCreateSandboxesRequest {
                creates: input::batch(text).unwrap().into_iter().map(|entry| entry.create).collect(),
                ..Default::default()
            })
        };
        assert_eq!(conflict("[{name: a, volumes: ['x:/d']}, {name: b, volumes: ['y:/d']}]"), None);
        let shared = conflict("[{name: a, volumes: ['x:/d']}, {name: b, volumes: ['y:/d', 'x:/e:ro']}]");
        assert!(shared.unwrap().starts_with("a and b both mount volume x"));
    }
}
