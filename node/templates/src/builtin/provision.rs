//! What built-in templates have in common with those that E2B's SDKs build.

use sandkeeper_proto::v1;

/// The default user of commands.
pub const USER: &str = "user";
/// The path of `template.sh` in an image.
pub const HELPER: &str = "/usr/lib/sandkeeper/template";
/// Where the helper's action `verify` leaves its result, and where its action `ready` reads it.
pub const VERIFIED: [&str; 2] = ["/tmp/.started", "/usr/lib/sandkeeper/started"];
const PROVISION: &str = "/usr/lib/sandkeeper/provision";
/// All labels that describe a built template begin with this.
const LABEL_PREFIX: &str = sandkeeper_vocabulary::labels::TEMPLATE;

/// The instruction that writes a file. No line of `content` may be `END`.
pub(super) fn copy(path: &str, content: &str) -> String {
    format!("COPY --chmod=755 <<'END' {path}\n{content}END\n")
}

/// The instructions that prepare an image for E2B's SDKs, and then switch to `user`.
pub fn instructions(user: &str) -> String {
    let helper = copy(HELPER, include_str!("template.sh"));
    let provision = copy(PROVISION, include_str!("provision.sh"));
    format!("USER 0:0\n{helper}{provision}RUN [\"/bin/sh\", \"{PROVISION}\"]\nUSER {user}\n")
}

/// The specification of a template without a start command.
pub fn spec() -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest { command: vec![":pause".to_owned()], allow_setuid: true, ..Default::default() }
}

/// Takes the fields and labels that a build decides from `built`, and the others from `settings`.
pub fn with_workload(
    mut settings: v1::CreateSandboxRequest,
    built: v1::CreateSandboxRequest,
) -> v1::CreateSandboxRequest {
    let v1::CreateSandboxRequest {
        image,
        command,
        args,
        working_dir,
        readiness,
        no_init,
        resources,
        labels,
        ..
    } = built;
    settings.labels.retain(|key, _| !key.starts_with(LABEL_PREFIX));
    settings.labels.extend(labels.into_iter().filter(|(key, _)| key.starts_with(LABEL_PREFIX)));
    v1::CreateSandboxRequest { image, command, args, working_dir, readiness, no_init, resources, ..settings }
}

pub(super) fn has_nesting(spec: &v1::CreateSandboxRequest) -> bool {
    spec.options.as_ref().is_some_and(|options| options.nesting)
}

/// Adds nesting to the settings of a rebuilt template if the programs that it gets from `base` need that.
pub fn with_nesting_of(
    base: &v1::CreateSandboxRequest,
    mut settings: v1::CreateSandboxRequest,
) -> v1::CreateSandboxRequest {
    if has_nesting(base) {
        settings.options.get_or_insert_default().nesting = true;
    }
    settings
}
