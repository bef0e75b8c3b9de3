//! The templates that `sandkeeper template install` builds.

mod docker;
mod interpreter;
mod judge;
pub(crate) mod provision;

use std::collections::BTreeMap;

use sandkeeper_client::v1;

/// All built-in templates.
pub const TEMPLATES: &[Builtin] = &[
    Builtin {
        name: "base",
        description: "Debian with Python, Node.js, Git and a C compiler; the default of E2B's SDKs",
        dockerfile: || for_e2b(""),
        spec: provision::spec,
    },
    Builtin {
        name: "code-interpreter-v1",
        description: "The same with data libraries, and a server for run_code in Python, JavaScript and Bash",
        dockerfile: || for_e2b(&interpreter::instructions()),
        spec: interpreter::spec,
    },
    Builtin {
        name: "judge",
        description: "C, C++, Python, Java, JavaScript, Go, Rust and Bash, for `sandkeeper judge` and Judge0's API",
        dockerfile: || debian(judge::PACKAGES) + judge::INSTRUCTIONS,
        spec: judge::spec,
    },
    Builtin {
        name: "docker",
        description: "The template base with a running Docker and Compose; needs an agent with --allow-nesting",
        dockerfile: || for_e2b("") + &docker::instructions(),
        spec: docker::spec,
    },
];

/// `npm.Dockerfile` adds npm to the default packages.
const BASE_PACKAGES: &str = r#"ARG DEFAULT_PACKAGES="build-essential ca-certificates curl git iproute2 jq less libnode-dev nodejs \
openssh-client procps python-is-python3 python3 python3-dev python3-pip python3-venv sudo unzip wget xz-utils"
ARG PACKAGES=$DEFAULT_PACKAGES"#;

/// The start of every template. It installs `PACKAGES`, which `arguments` must declare, on `BASE_IMAGE`.
fn debian(arguments: &str) -> String {
    let installer = provision::copy("/usr/lib/sandkeeper/apt-install", include_str!("apt-install.sh"));
    include_str!("debian.Dockerfile").replace("# @PACKAGES@", &(installer + arguments))
}

/// The Dockerfile of `base`, with more instructions.
fn for_e2b(instructions: &str) -> String {
    [
        &debian(BASE_PACKAGES),
        &provision::copy("/usr/lib/sandkeeper/pip-records", include_str!("pip-records.sh")),
        include_str!("base.Dockerfile"),
        include_str!("npm.Dockerfile"),
        instructions,
        &provision::instructions(provision::USER),
    ]
    .concat()
}

/// The recipe of a built-in template.
#[derive(Debug)]
pub struct Builtin {
    /// The name of the template.
    pub name: &'static str,
    /// What it contains, in one line.
    pub description: &'static str,
    dockerfile: fn() -> String,
    spec: fn() -> v1::CreateSandboxRequest,
}

/// Returns the built-in template with this name.
pub fn find(name: &str) -> Option<&'static Builtin> {
    TEMPLATES.iter().find(|builtin| builtin.name == name)
}

/// Makes a [request](Builtin::build_request) keep the size, the egress rules and the other settings of the template that
/// it replaces.
pub fn keep_settings(request: &mut v1::StartBuildRequest, mut existing: v1::CreateSandboxRequest) {
    let mut built = request.template_spec.take().unwrap_or_default();
    built.resources = existing.resources;
    existing.allow_setuid |= built.allow_setuid;
    let settings = provision::with_nesting_of(&built, existing);
    request.template_spec = Some(provision::with_workload(settings, built));
}

impl Builtin {
    /// Whether its sandboxes run only on agents that allow nesting.
    pub fn needs_nesting(&self) -> bool {
        provision::has_nesting(&(self.spec)())
    }

    /// The request that builds the template in the namespace `default`. It needs no context.
    pub fn build_request(
        &self,
        base_image: Option<&str>,
        build_args: impl IntoIterator<Item = (String, String)>,
    ) -> v1::StartBuildRequest {
        let mut args = BTreeMap::from_iter(build_args);
        args.extend(base_image.map(|image| ("BASE_IMAGE".to_owned(), image.to_owned())));
        let dockerfile = (self.dockerfile)();
        v1::StartBuildRequest {
            recipe: Some(v1::BuildRecipe { dockerfile, args, ..Default::default() }),
            templates: vec![self.name.to_owned()],
            template_spec: Some((self.spec)()),
            ..Default::default()
        }
    }
}
