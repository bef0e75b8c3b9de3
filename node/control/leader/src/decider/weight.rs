//! Estimates the size and the work of a command.

use sandkeeper_statemachine::limits::MAX_SSH_COMMENT_BYTES;
use sandkeeper_statemachine::{
    BlobAction, CatalogAction, Command, CreateSandbox, IndexAction, JobCommand, Request, RequestId,
    SandboxId, TemplateAction, TextMap,
};

/// A large command counts as one create for this many bytes.
const BYTES_PER_WORK: usize = 4 * 1024;

/// The fixed overhead of a command, or of one create of a batch, in addition to its strings.
const FIXED_BYTES: usize = 256;

/// The work of a command of `bytes`, in creates. At least 1.
pub(super) fn work_of(command: &Command, bytes: usize) -> u64 {
    let creates = if let Command::CreateSandboxes(creates) = command { creates.len() } else { 1 };
    creates.max(bytes / BYTES_PER_WORK).max(1) as u64
}

/// The approximate size of a command, which is dominated by its strings.
pub(super) fn weight_of(request: &Request) -> usize {
    let text = match &request.command {
        Command::CreateSandbox(create) | Command::CreateInStream { create, .. } => size_of_create(create),
        Command::CreateSandboxes(creates) => {
            creates.iter().map(|create| size_of_create(create) + FIXED_BYTES).sum()
        }
        Command::UpdateSandbox { update, .. } => {
            let envs = update.envs.as_deref().map_or(0, |envs| {
                size_of_texts(&envs.set)
                    + envs.secrets.as_ref().map_or(0, size_of_texts)
                    + envs.unset.iter().fold(0, |bytes, name| bytes + name.len())
            });
            envs + update.labels.as_ref().map_or(0, size_of_texts)
        }
        Command::AdoptSandboxes { ids, .. } => ids.len() * size_of::<SandboxId>() * 2,
        Command::Template(command) => match &command.action {
            TemplateAction::Create { spec, .. } | TemplateAction::Update { spec: Some(spec), .. } => {
                let spec = spec.instance.named(command.name.clone(), RequestId::Uuid(uuid::Uuid::nil()));
                spec.text_bytes() as usize
            }
            _ => 0,
        },
        Command::Job(command) => match &**command {
            JobCommand::Submit { sandbox, input, .. } => size_of_create(sandbox) + input.bytes(),
            JobCommand::Finish { result, .. } => result.bytes(),
            _ => 0,
        },
        Command::Catalog(command) => match &command.action {
            CatalogAction::Blob(BlobAction::Keep(names)) => names.iter().map(|name| name.len() + 24).sum(),
            CatalogAction::Tag(_, image) | CatalogAction::FinishBuild { image: Ok(image), .. } => {
                size_of_val(&image.blobs[..])
            }
            CatalogAction::Index(_, IndexAction::Finish(_, result)) => {
                result.as_ref().map_or_else(String::len, |layers| size_of_val(&layers[..]))
            }
            CatalogAction::StartBuild(new) => {
                new.input.template.as_ref().map_or(0, |spec| spec.text_bytes() as usize)
                    + new.input.secrets.as_ref().map_or(0, String::len)
                    + size_of_create(&new.sandbox)
            }
            _ => 0,
        },
        Command::RegisterAgent(spec) => size_of_texts(&spec.labels),
        Command::Access(_) => MAX_SSH_COMMENT_BYTES,
        _ => 0,
    };
    text + FIXED_BYTES
}

fn size_of_create(create: &CreateSandbox) -> usize {
    let spec = &create.spec;
    let pairs: usize =
        [&spec.template.envs, &create.labels, &spec.template.agent_selector].map(size_of_texts).iter().sum();
    let args: usize = spec.template.command.iter().chain(&spec.template.args).map(String::len).sum();
    let mounts = create.volumes.iter().flat_map(|volumes| &volumes.mounts);
    let paths: usize = mounts.map(|mount| mount.path.len()).sum();
    let secrets = spec.template.secrets.as_ref().map_or(0, size_of_texts);
    pairs + secrets + args + paths + spec.template.image.len() + spec.template.working_dir.len()
}

fn size_of_texts(texts: &TextMap) -> usize {
    texts.iter().map(|(name, text)| name.len() + text.len()).sum()
}
