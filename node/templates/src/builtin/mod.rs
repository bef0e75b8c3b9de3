//! The templates that `sandkeeper template install` builds.

mod docker;
mod interpreter;
mod judge;
pub mod provision;

use std::collections::BTreeMap;

use sandkeeper_proto::v1;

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
    Builtin {
        name: "desktop",
        description: "The template base with Xfce, Firefox and a VNC server, for E2B's desktop SDK",
        dockerfile: || for_e2b("") + include_str!("desktop.Dockerfile"),
        spec: || v1::CreateSandboxRequest {
            resources: Some(v1::Resources { cpu_millis: None, memory_bytes: Some(DESKTOP_MEMORY_BYTES) }),
            ..provision::spec()
        },
    },
];

/// Enough for Xfce and a browser with a few tabs.
const DESKTOP_MEMORY_BYTES: i64 = 2 << 30;

/// A comment that starts with this names the instructions after it, for the progress of a build.
pub const STEP_COMMENT: &str = "# Step: ";

/// `tools.Dockerfile` adds Node.js and uv to the default packages.
const BASE_PACKAGES: &str = r#"ARG DEFAULT_PACKAGES="build-essential ca-certificates curl fd-find file gh git iproute2 jq less \
openssh-client procps python-is-python3 python3 python3-dev python3-pip python3-venv ripgrep sqlite3 sudo tmux tree unzip \
wget xz-utils zip zstd"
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
        &provision::copy("/usr/lib/sandkeeper/node.lock", include_str!("node.lock")),
        &provision::copy("/usr/lib/sandkeeper/install-node", include_str!("install-node.sh")),
        "ARG CONDA_MIRROR\n",
        &provision::copy("/usr/lib/sandkeeper/pip-records", include_str!("pip-records.sh")),
        include_str!("base.Dockerfile"),
        include_str!("tools.Dockerfile"),
        instructions,
        "# Step: Setting up the default user\n",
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
