//! `sandkeeper template update`: reads the template, applies the flags, and writes it back unless it has changed.

use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::v1;

use super::build::{self, TemplateBuildArgs};
use crate::input;
use crate::spec::egress::EgressArgs;
use crate::spec::lifecycle::LifecycleArgs;
use crate::spec::mounts::MountArgs;
use crate::spec::secret_env::SecretArgs;
use crate::spec::{self, SpecArgs};

/// How long a new specification waits for its warm instances, unless `--deadline` is set.
const ROLLOUT_DEADLINE: Duration = Duration::from_mins(2);

#[derive(Args, Debug)]
pub struct UpdateArgs {
    /// Template name
    name: String,
    /// Number of warm instances that are always kept; raises --warm-max if that is lower
    #[arg(long, value_name = "N")]
    warm_min: Option<u32>,
    /// Most warm instances to keep while claims are frequent, up to 1,000
    #[arg(long, value_name = "N")]
    warm_max: Option<u32>,
    /// Remove an environment variable or a secret; repeatable
    #[arg(long = "unset-env", value_name = "KEY")]
    unset_envs: Vec<String>,
    /// Reset a key of a sandbox file to its default, such as memory, label, ttl, idle, egress-allow, egress-deny
    /// or egress-header; repeatable
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    /// Fail unless the template is still at this revision
    #[arg(long, value_name = "REVISION", conflicts_with = "build")]
    expected_revision: Option<u64>,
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
    build: TemplateBuildArgs,
}

/// The changes to a specification. Removals apply first.
#[derive(Default, PartialEq)]
struct Changes {
    unset: Vec<String>,
    unset_envs: Vec<String>,
    given: v1::CreateSandboxRequest,
}

/// Updates the template.
pub async fn run(args: UpdateArgs, context: &Context) -> Result<v1::UpdateTemplateResponse, CliError> {
    let mut given = spec::given(args.spec, args.life, &args.egress, args.mounts)?;
    given.no_memory_snapshot |= args.no_memory_snapshot;
    given.secret_envs = args.secrets.read().await?;
    let changes = Changes { unset: args.unset, unset_envs: args.unset_envs, given };
    let changes_spec = changes != Changes::default() || args.build.is_given();
    let fields = [
        ("spec", changes_spec),
        ("warm_min", args.warm_min.is_some()),
        ("warm_max", args.warm_max.is_some()),
    ];
    let paths: Vec<_> =
        fields.iter().filter(|(_, given)| *given).map(|(path, _)| (*path).to_owned()).collect();
    if paths.is_empty() {
        return Err(CliError::Usage(
            "nothing to update; give a flag such as --warm-min or --image".to_owned(),
        ));
    }
    let target = v1::TemplateRef { namespace: context.namespace(), name: args.name };
    let mut request = v1::UpdateTemplateRequest {
        r#ref: Some(target.clone()),
        expected_revision: args.expected_revision.unwrap_or_default(),
        update_mask: Some(prost_types::FieldMask { paths }),
        warm_min: args.warm_min.unwrap_or_default(),
        warm_max: args.warm_max.unwrap_or_default(),
        ..Default::default()
    };
    let mut client = context.client.clone();
    if changes_spec {
        let found = context.client.get_template(target, v1::ReadOptions::default()).await?;
        let template = found.template.unwrap_or_default();
        if args.build.is_given() {
            return Box::pin(rebuild(template, changes, args.warm_min, args.warm_max, args.build, context))
                .await;
        }
        if template.pool.as_ref().is_some_and(|pool| pool.ready > 0) {
            client = context.client_with_deadline(ROLLOUT_DEADLINE);
        }
        // The API replaces the whole specification. The revision keeps a concurrent change from being lost.
        if request.expected_revision == 0 {
            request.expected_revision = template.revision;
        }
        let (spec, kept_secrets) = changes.apply(template)?;
        request.spec = Some(spec);
        request.keep_secret_envs = kept_secrets;
    }
    Ok(client.update_template(request).await?)
}

/// Builds a new image. The cluster applies it together with the changes, and keeps the template's secrets.
async fn rebuild(
    template: v1::Template,
    changes: Changes,
    warm_min: Option<u32>,
    warm_max: Option<u32>,
    args: TemplateBuildArgs,
    context: &Context,
) -> Result<v1::UpdateTemplateResponse, CliError> {
    let (spec, kept) = changes.apply(template.clone())?;
    let is_removed = |name: &&String| !kept.contains(name) && !spec.secret_envs.contains_key(*name);
    if let Some(name) = template.secret_env_names.iter().find(is_removed) {
        return Err(CliError::Usage(format!(
            "--build cannot remove the secret {name}; remove it in a separate update"
        )));
    }
    let mut request = args.prepare(context).await?;
    request.template_spec = Some(v1::CreateSandboxRequest { image: String::new(), ..spec });
    if warm_min.or(warm_max).is_some() {
        let warm_min = warm_min.unwrap_or(template.warm_min);
        request.warm_min = Some(warm_min);
        request.warm_max = warm_max.unwrap_or(template.warm_max.max(warm_min));
    }
    let v1::GetTemplateResponse { header, template } = build::run(template.name, request, context).await?;
    Ok(v1::UpdateTemplateResponse { header, template })
}

impl Changes {
    /// Returns the new specification, and the names of the secrets that keep their values.
    fn apply(self, template: v1::Template) -> Result<(v1::CreateSandboxRequest, Vec<String>), CliError> {
        let v1::Template { name, spec, secret_env_names: mut secrets, envs_redacted, .. } = template;
        if envs_redacted {
            return Err(anyhow!("cannot update template {name}: a viewer cannot change templates").into());
        }
        let mut spec = spec.unwrap_or_default();
        for key in &self.unset {
            let field =
                input::unset(&mut spec, key).map_err(|why| CliError::Usage(format!("--unset: {why}")))?;
            if field == "secret_envs" {
                secrets.clear();
            }
        }
        // A name is either a plain variable or a secret, so a new value of one kind replaces one of the other.
        for key in self.unset_envs.iter().chain(self.given.envs.keys()).chain(self.given.secret_envs.keys()) {
            spec.envs.remove(key);
            secrets.retain(|secret| secret != key);
        }
        Ok((input::overlay(spec, &self.given)?, secrets))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(keys: &str) -> v1::CreateSandboxRequest {
        input::batch(&format!("{{{keys}}}")).unwrap().remove(0).create
    }

    fn updated(changes: Changes) -> Result<(v1::CreateSandboxRequest, Vec<String>), CliError> {
        changes.apply(v1::Template {
            spec: Some(spec(
                "image: a, command: [sh], args: [x], env: [A=1, B=2, C=3], cpu: 1, memory: 1Gi, port: '80:8080', \
                 grace: 1500ms, ready-tcp: 8080, ready-period: 5s, egress-allow: 10.0.0.0/8, read-only: true",
            )),
            secret_env_names: ["S", "T", "U", "V"].map(String::from).into(),
            ..Default::default()
        })
    }

    #[test]
    fn only_what_is_given_changes() {
        let given = spec(
            "command: [bash], env: [A=4, T=5], secret-env: [B=6, U=7], cpu: 2, port: 81, grace: 0s, \
             ready-command: 'true', no-egress: true",
        );
        let changes =
            Changes { unset: vec!["read-only".into()], unset_envs: vec!["C".into(), "V".into()], given };
        let expected = spec(
            "image: a, command: [bash], env: [A=4, T=5], secret-env: [B=6, U=7], cpu: 2, memory: 1Gi, port: 81, \
             grace: 0s, ready-command: 'true', ready-period: 5s, no-egress: true",
        );
        assert_eq!(updated(changes).unwrap(), (expected, vec!["S".to_owned()]));
    }

    #[test]
    fn egress_rules_and_the_expiry_policy_change_independently() {
        let changed = |unset: &[&str], given: &str| {
            let template = v1::Template {
                spec: Some(spec("on-expiry: stop, resume-ttl: 1m, egress-deny: a.test")),
                ..Default::default()
            };
            let unset = unset.iter().map(ToString::to_string).collect();
            Changes { unset, given: spec(given), ..Default::default() }.apply(template).unwrap().0
        };
        assert_eq!(changed(&["on-expiry"], ""), spec("egress-deny: a.test"));
        assert_eq!(changed(&["egress-deny"], ""), spec("on-expiry: stop, resume-ttl: 1m"));
        assert_eq!(changed(&["on-expiry", "egress-deny"], ""), spec(""));
        assert_eq!(
            changed(&[], "egress-deny: b.test"),
            spec("on-expiry: stop, resume-ttl: 1m, egress-deny: b.test")
        );
    }

    #[test]
    fn devices_are_kept_replaced_or_removed() {
        let changed = |unset: &[&str], given: &str| {
            let template = v1::Template { spec: Some(spec("gpus: 1")), ..Default::default() };
            let unset = unset.iter().map(ToString::to_string).collect();
            Changes { unset, given: spec(given), ..Default::default() }.apply(template).unwrap().0
        };
        assert_eq!(changed(&[], "nesting: true"), spec("gpus: 1, nesting: true"));
        assert_eq!(changed(&[], "device: a.test/fpga"), spec("device: a.test/fpga"));
        assert_eq!(changed(&["devices"], ""), spec(""));
    }

    #[test]
    fn unset_takes_the_keys_of_a_sandbox_file() {
        let unset = |keys: &str| {
            updated(Changes { unset: keys.split(' ').map(String::from).collect(), ..Default::default() })
        };
        let left = unset("memory env secret-env port ready-tcp egress-allow command home-size idle-timeout");
        assert_eq!(left.unwrap(), (spec("image: a, cpu: 1, grace: 1500ms, read-only: true"), Vec::new()));
        let error = unset("memroy").unwrap_err().message().unwrap();
        assert!(error.ends_with("did you mean `memory`?"), "{error}");
    }
}
