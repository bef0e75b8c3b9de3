//! The templates that `sandkeeper template install` builds.

mod interpreter;
pub(crate) mod provision;

use std::collections::BTreeMap;

use sandkeeper_client::v1;

/// All built-in templates.
pub const TEMPLATES: &[Builtin] = &[
    Builtin {
        name: "base",
        description: "Debian with Python, Node.js, Git and a C compiler; the default of E2B's SDKs",
        instructions: String::new,
        spec: provision::spec,
    },
    Builtin {
        name: "code-interpreter-v1",
        description: "The same with data libraries, and a server for run_code in Python, JavaScript and Bash",
        instructions: interpreter::instructions,
        spec: interpreter::spec,
    },
];

/// Every template begins with this. It takes its base from the argument `BASE_IMAGE`.
const BASE_DOCKERFILE: &str = include_str!("base.Dockerfile");

/// The recipe of a built-in template.
#[derive(Debug)]
pub struct Builtin {
    /// The name of the template.
    pub name: &'static str,
    /// What it contains, in one line.
    pub description: &'static str,
    /// What follows [`BASE_DOCKERFILE`].
    instructions: fn() -> String,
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
    request.template_spec = Some(provision::with_workload(existing, built));
}

impl Builtin {
    /// The request that builds the template in the namespace `default`. It needs no context.
    pub fn build_request(
        &self,
        base_image: Option<&str>,
        build_args: impl IntoIterator<Item = (String, String)>,
    ) -> v1::StartBuildRequest {
        let mut args = BTreeMap::from_iter(build_args);
        args.extend(base_image.map(|image| ("BASE_IMAGE".to_owned(), image.to_owned())));
        let dockerfile =
            [BASE_DOCKERFILE, &(self.instructions)(), &provision::instructions(provision::USER)].concat();
        v1::StartBuildRequest {
            recipe: Some(v1::BuildRecipe { dockerfile, args, ..Default::default() }),
            templates: vec![self.name.to_owned()],
            template_spec: Some((self.spec)()),
            ..Default::default()
        }
    }
}
