//! `sandkeeper template`.

pub mod build;
pub mod install;
mod update;
mod view;

use anyhow::anyhow;
use clap::{Args, Subcommand};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::json::Shown;
use sandkeeper_cli_base::parse;
use sandkeeper_client::v1;
use sandkeeper_system::unix_time;
use serde::Serialize;

use super::spec::egress::EgressArgs;
use super::spec::lifecycle::LifecycleArgs;
use super::spec::mounts::MountArgs;
use super::spec::secret_env::SecretArgs;
use super::spec::{self, SpecArgs};
use super::target::RequestId;

/// The flags of `create` that a template does not take.
const NOT_FOR_TEMPLATES: [&str; 4] = ["template", "volume", "wait-for-capacity", "capacity-timeout"];

/// Manage templates and their warm instances
///
/// A template is a named sandbox specification. The cluster keeps warm instances of it running, so that `create
/// --template` and `run --template` can claim one instead of starting a sandbox.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper template create python --image python:3 --memory 512MiB --warm-min 2 -- :pause\n  \
    sandkeeper run --template python -- python -c 'print(6 * 7)'\n  \
    sandkeeper create dev --template python --ttl 1h\n  sandkeeper template get python")]
pub struct TemplateArgs {
    #[command(subcommand)]
    command: TemplateCommand,
}

#[derive(Debug, Subcommand)]
enum TemplateCommand {
    /// Create a template
    ///
    /// The flags are those of `create`. An instance is warm once it is RUNNING, so give the template a readiness probe
    /// if it needs time to prepare, and a command that keeps running. The labels, the TTL, the failure policy and the
    /// idle timeout apply from the claim. Warm instances hold capacity and count towards the quota.
    #[command(after_help = "Examples:\n  \
        sandkeeper template create python --image python:3 --warm-min 2 --warm-max 20 -- :pause\n  \
        sandkeeper template create app --build . --warm-min 2 -- :pause\n  \
        sandkeeper template create api --image registry/api:1 --port 8080 --ready-http 8080/healthz --warm-min 1\n  \
        sandkeeper template create dev --image debian:12 --home --ttl 8h --warm-min 5 -- :pause")]
    #[command(mut_args = hide_unsupported)]
    Create(Box<CreateArgs>),
    /// Build a built-in template
    ///
    /// The build downloads packages, so its agent needs --network-nat. If the template exists, its image and command are
    /// replaced when the build succeeds.
    #[command(after_help = "Examples:\n  sandkeeper template install base --warm-min 2\n  \
        sandkeeper template install base --base-image ./debian.tar --build-arg APT_MIRROR=http://apt.example.com/debian")]
    Install {
        /// Built-in template
        #[arg(value_parser = install::names())]
        name: String,
        /// Number of warm instances that are always kept [default: 0, or unchanged]
        #[arg(long, value_name = "N")]
        warm_min: Option<u32>,
        #[command(flatten)]
        flags: Box<install::InstallFlags>,
    },
    /// List templates with the state of their warm pools
    ///
    /// The shared templates of other namespaces are listed too. In JSON and YAML, they are in a field of their own.
    #[command(visible_alias = "ls")]
    #[command(after_help = "Examples:\n  sandkeeper template list\n  sandkeeper template list -A -o json")]
    List {
        /// List templates in all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,
        /// In JSON and YAML, also put the shared templates of other namespaces into the field `templates`
        #[arg(long)]
        shared: bool,
    },
    /// Show a template, its warm pool, and why the pool is not being filled
    #[command(after_help = "Examples:\n  sandkeeper template get python\n  \
        sandkeeper template get python -o json | jq .template.pool.ready")]
    Get {
        /// Template name, with its namespace if that is another one
        #[arg(value_name = "[NAMESPACE/]NAME", value_parser = parse::template)]
        name: v1::TemplateRef,
    },
    /// Let all namespaces use a template and its warm pool
    ///
    /// Users name it as NAMESPACE/NAME, and can read its specification. Their sandboxes belong to their own namespaces,
    /// whose quotas and policies apply. Only admins share templates. A template with secrets cannot be shared.
    #[command(after_help = "Examples:\n  sandkeeper template share python -n platform\n  \
        sandkeeper run -n team-a --template platform/python -- python -V")]
    Share(ShareArgs),
    /// Stop sharing a template
    ///
    /// Sandboxes that were created from the template keep running.
    #[command(after_help = "Examples:\n  sandkeeper template unshare python -n platform")]
    Unshare(ShareArgs),
    /// Change a template's specification or the size of its warm pool
    ///
    /// Only what you give changes. Variables, secrets and labels are added to the existing ones; ports, devices, the command
    /// and each list of egress rules replace them. A new specification replaces the warm instances. The command waits for
    /// the new ones for up to --deadline (default: 2m), and creates claim the old ones meanwhile. Sandboxes that were
    /// created from the template do not change.
    #[command(after_help = "Examples:\n  sandkeeper template update python --warm-min 10 --warm-max 50\n  \
        sandkeeper template update python --image python:3.13 --env LEVEL=debug\n  \
        sandkeeper template update app --build .\n  \
        sandkeeper template update python --unset-env LEVEL --unset memory --unset egress-allow")]
    #[command(mut_args = hide_unsupported)]
    Update(Box<update::UpdateArgs>),
    /// Delete a template and terminate its warm instances
    ///
    /// Sandboxes that were created from the template keep running.
    #[command(visible_alias = "rm", after_help = "Examples:\n  sandkeeper template delete python")]
    Delete {
        /// Template name
        name: String,
        #[command(flatten)]
        id: RequestId,
    },
}

#[derive(Args, Debug)]
struct ShareArgs {
    /// Template name
    #[arg(value_name = "[NAMESPACE/]NAME", value_parser = parse::template)]
    name: v1::TemplateRef,
    #[command(flatten)]
    id: RequestId,
}

#[derive(Args, Debug)]
struct CreateArgs {
    /// Template name, unique in the namespace: up to 48 characters from a-z, 0-9 and -
    name: String,
    /// Number of warm instances that are always kept
    #[arg(long, value_name = "N", default_value_t = 0)]
    warm_min: u32,
    /// Most warm instances to keep while claims are frequent, up to 1,000 [default: --warm-min]
    #[arg(long, value_name = "N")]
    warm_max: Option<u32>,
    /// Start every sandbox of this template, instead of restoring it from a golden memory snapshot
    #[arg(long)]
    no_memory_snapshot: bool,
    #[command(flatten)]
    spec: SpecArgs,
    #[command(flatten)]
    life: LifecycleArgs,
    #[command(flatten)]
    egress: EgressArgs,
    #[command(flatten)]
    mounts: MountArgs,
    #[command(flatten)]
    secrets: SecretArgs,
    #[command(flatten)]
    id: RequestId,
    #[command(flatten)]
    build: build::TemplateBuildArgs,
}

/// These flags are still parsed, so that the server can say why a template does not take them.
fn hide_unsupported(arg: clap::Arg) -> clap::Arg {
    let hidden = arg.get_long().is_some_and(|long| NOT_FOR_TEMPLATES.contains(&long));
    if hidden { arg.hide(true) } else { arg }
}

/// Runs the subcommand.
pub async fn run(args: TemplateArgs, context: &Context) -> Result<(), CliError> {
    let client = &context.client;
    let output = context.output;
    let namespace = context.namespace();
    let row =
        |template: &Option<_>| view::rows(template.as_slice(), Some(&namespace), unix_time::now_nanos());
    match args.command {
        TemplateCommand::Create(args) => {
            let created = Box::pin(create(*args, context)).await?;
            output.response(&created, |created| row(&created.template))
        }
        TemplateCommand::Install { name, warm_min, flags } => {
            let mut request = flags.prepare(&name, client, &context.namespace()).await?;
            request.warm_min = warm_min;
            Box::pin(flags.build(client, request, install::Caller::TemplateInstall)).await?;
            let target = v1::TemplateRef { namespace: context.namespace(), name };
            let built = client.get_template(target, v1::ReadOptions::default()).await?;
            output.response(&built, |built| row(&built.template))
        }
        TemplateCommand::List { all_namespaces, shared } => list(all_namespaces, shared, context).await,
        TemplateCommand::Get { name } => {
            let response = client.get_template(qualified(name, context), context.read()).await?;
            let details = |template| view::details(template, unix_time::now_nanos());
            output.response(&response, |_| response.template.as_ref().map_or_else(String::new, details))
        }
        TemplateCommand::Share(args) => share(args, true, context).await,
        TemplateCommand::Unshare(args) => share(args, false, context).await,
        TemplateCommand::Update(args) => {
            let response = Box::pin(update::run(*args, context)).await?;
            output.response(&response, |response| row(&response.template))
        }
        TemplateCommand::Delete { name, id } => {
            let deleted = format!("Deleted template {name}.");
            let request = v1::DeleteTemplateRequest {
                request_id: id.request_id,
                r#ref: Some(v1::TemplateRef { namespace: context.namespace(), name }),
            };
            output.response(&client.delete_template(request).await?, |_| deleted)
        }
    }
}

/// The output of `list`. Scripts rely on `templates` having only the namespaces that they asked for.
#[derive(Serialize)]
struct Listing {
    #[serde(flatten)]
    response: Shown,
    shared_templates: Vec<Shown>,
}

async fn list(all_namespaces: bool, merges_shared: bool, context: &Context) -> Result<(), CliError> {
    let namespace = context.namespace();
    let only = (!all_namespaces).then_some(namespace.as_str());
    let request = v1::ListTemplatesRequest {
        namespace: only.unwrap_or_default().to_owned(),
        include_shared: true,
        read: Some(context.read()),
        ..Default::default()
    };
    let mut response = context.client.list_templates(request).await?;
    if context.output.is_table() {
        return context.output.response(&response, |response| match response.templates.as_slice() {
            [] => "No templates.".to_owned(),
            templates => view::rows(templates, only, unix_time::now_nanos()),
        });
    }
    let owns_all = all_namespaces && !context.is_confined();
    let is_own = |template: &v1::Template| owns_all || template.namespace == namespace;
    let shared = response.templates.iter().filter(|template| !is_own(template));
    let shared_templates = shared.map(Shown::new).collect::<Result<_, _>>()?;
    response.templates.retain(|template| merges_shared || is_own(template));
    context.output.value(&Listing { response: Shown::new(&response)?, shared_templates })
}

/// A template whose namespace defaults to the command's.
fn qualified(template: v1::TemplateRef, context: &Context) -> v1::TemplateRef {
    if template.namespace.is_empty() {
        v1::TemplateRef { namespace: context.namespace(), ..template }
    } else {
        template
    }
}

async fn share(args: ShareArgs, shared: bool, context: &Context) -> Result<(), CliError> {
    let template = qualified(args.name, context);
    let state = if shared { "shared with all namespaces" } else { "not shared" };
    let result = format!("Template {}/{} is {state}.", template.namespace, template.name);
    let request = v1::ShareTemplateRequest { request_id: args.id.request_id, r#ref: Some(template), shared };
    context.output.response(&context.client.share_template(request).await?, |_| result)
}

async fn create(args: CreateArgs, context: &Context) -> Result<v1::CreateTemplateResponse, CliError> {
    let CreateArgs {
        name,
        warm_min,
        warm_max,
        no_memory_snapshot,
        spec,
        life,
        egress,
        mounts,
        secrets,
        id,
        build,
    } = args;
    // The API reads 0 as the default.
    if warm_max.is_some_and(|warm_max| warm_max < warm_min) {
        return Err(CliError::Usage("--warm-max must be at least --warm-min".to_owned()));
    }
    let namespace = context.namespace();
    let warm_max = warm_max.unwrap_or_default();
    let given = v1::CreateSandboxRequest { no_memory_snapshot, ..spec::given(spec, life, &egress, mounts)? };
    let spec = Some(v1::CreateSandboxRequest { secret_envs: secrets.read().await?, ..given });
    if !build.is_given() {
        let r#ref = Some(v1::TemplateRef { namespace, name });
        let request =
            v1::CreateTemplateRequest { request_id: id.request_id, r#ref, spec, warm_min, warm_max };
        return Ok(Box::pin(context.client.create_template(request)).await?);
    }
    if !id.request_id.is_empty() {
        return Err(CliError::Usage("--request-id cannot be used with --build".to_owned()));
    }
    if build::exists(&context.client, &namespace, &name).await? {
        let update = format!("sandkeeper template update {} --build DIR", context.naming(&name));
        return Err(anyhow!("template {name} already exists; rebuild it with `{update}`").into());
    }
    let mut request = build.prepare(context).await?;
    request.template_spec = spec;
    request.warm_min = Some(warm_min);
    request.warm_max = warm_max;
    let v1::GetTemplateResponse { header, template } = build::run(name, request, context).await?;
    Ok(v1::CreateTemplateResponse { header, template })
}
