//! Gives new sandboxes the defaults of their namespace, and enforces its ceilings.

use std::borrow::Cow;

use sandkeeper_vocabulary::nanos::SECOND;

use crate::access::{Amount, Amounts, SandboxRules};
use crate::command::{CreateSandbox, Expiry};
use crate::draft::Draft;
use crate::event::{SandboxUpdate, TtlMode};
use crate::job::JobNeeds;
use crate::limits::{
    MAX_CPU_MILLIS, MAX_DURATION_NANOS, MAX_LABEL_TEXT_BYTES, MAX_MEMORY_BYTES, MAX_WARM_INSTANCES, Violation,
};
use crate::rejection::Rejection;
use crate::spec::shared_spec::RunLimit;
use crate::spec::{RUNTIME_CLASS_LABEL, SandboxSpec};
use crate::state::Sandbox;
use crate::values::ids::{Label, Timestamp};
use crate::values::overcommit::{OVERCOMMIT_MILLIS, Overcommit};
use crate::volume::{MAX_VOLUME_BYTES, MIN_VOLUME_BYTES, OwnedVolume, VolumeKind};

impl Draft {
    /// A create with the defaults of a namespace for what its sandbox is started with.
    pub(in crate::decide) fn with_defaults<'a>(
        &self,
        namespace: &Label,
        mut create: Cow<'a, CreateSandbox>,
    ) -> Cow<'a, CreateSandbox> {
        let Some(rules) = self.state().sandbox_rules(namespace) else { return create };
        let defaults = rules.effective_defaults();
        let CreateSandbox { spec, volumes, labels, .. } = create.to_mut();
        if let Some(size) = defaults.disk_bytes.filter(|_| can_have_disk(spec)) {
            let disk = volumes
                .get_or_insert_default()
                .disk
                .get_or_insert(OwnedVolume { size_bytes: None, from: None });
            disk.size_bytes.get_or_insert(size);
        }
        let spec = spec.template_mut();
        for (amount, default) in [
            (&mut spec.resources.cpu_millis, defaults.cpu_millis),
            (&mut spec.resources.memory_bytes, defaults.memory_bytes),
        ] {
            if *amount == 0 {
                *amount = default.unwrap_or(0);
            }
        }
        if spec.runtime_class.is_none() && labels.get(RUNTIME_CLASS_LABEL).is_none() {
            spec.runtime_class.clone_from(&rules.runtime_class);
        }
        create
    }

    /// Checks a new or claimed sandbox, whose volumes exist, against the rules of its namespace, and records the end of
    /// its lifetime. Returns its expiry time.
    pub(in crate::decide) fn admit(
        &self,
        spec: &mut SandboxSpec,
        expiry: Option<Expiry>,
    ) -> Result<Option<Timestamp>, Rejection> {
        let namespace = &spec.name.namespace;
        let now = self.next_time();
        let asked = expiry.map(|expiry| expiry.time(now, self.state().timeline())).transpose()?;
        let Some(rules) = self.state().sandbox_rules(namespace) else { return Ok(asked) };
        check_class(rules, spec)?;
        let template = &spec.template;
        let disk = template.mounts().iter().find(|mount| mount.kind == VolumeKind::Disk);
        let disk = disk.and_then(|mount| self.state().volume(&mount.volume));
        // The expiry time of a job or build is a generous guard that no caller has chosen.
        let is_one_off = template.is_one_off();
        let stops = rules.stop_on_expiry.is_some() && template.has_user_files();
        let amounts = Amounts {
            cpu_millis: Some(template.resources.cpu_millis),
            memory_bytes: Some(template.resources.memory_bytes),
            disk_bytes: can_have_disk(spec).then(|| disk.map_or(0, |disk| disk.size_bytes)),
            ttl_seconds: asked.filter(|_| !is_one_off && !stops).map(|time| seconds_until(now, time)),
        };
        self.check_ceilings(namespace, amounts)?;
        // The lifetime of a warm instance begins with its claim.
        if template.is_warm() {
            return Ok(asked);
        }
        let after = |seconds: u64| now.plus(seconds.cast_signed() * SECOND);
        if stops {
            let [default, max] = [rules.defaults, rules.max].map(|amounts| amounts.ttl_nanos());
            let template = spec.template_mut();
            template.run_limit = max.map(|duration| RunLimit { duration, since: now });
            let Some(ttl) = default.filter(|_| asked.is_none()) else { return Ok(asked) };
            template.stop_on_expiry(ttl);
            return Ok(Some(now.plus(ttl)));
        }
        // Rounded up to a second, so that equal sandboxes still share their spec in memory.
        let end = rules.max.ttl_seconds.map(|ttl| after(ttl).plus((-now.0).rem_euclid(SECOND)));
        if end.is_some() {
            spec.template_mut().lifetime_end = end;
        }
        Ok(asked.or(rules.effective_defaults().ttl_seconds.map(after)).into_iter().chain(end).min())
    }

    /// The expiry time that an update gives a sandbox, as in [`SandboxUpdate::expire_time`].
    #[expect(clippy::option_option, reason = "unchanged and never differ")]
    pub(in crate::decide) fn updated_expiry(
        &self,
        sandbox: &Sandbox,
        update: &SandboxUpdate,
    ) -> Result<Option<Option<Timestamp>>, Rejection> {
        let now = self.next_time();
        let asked = match (update.ttl, update.expire_time) {
            (None, None) => return Ok(None),
            (None, Some(date)) => {
                date.map(|date| Expiry::At(date).time(now, self.state().timeline())).transpose()?
            }
            (Some(ttl), _) => {
                let cap =
                    sandbox.spec.template.lifetime_end.filter(|end| ttl.mode != TtlMode::Exact && *end > now);
                let time = cap.into_iter().fold(now.plus(ttl.nanos), Ord::min);
                if ttl.mode == TtlMode::Extend && sandbox.status.expire_time.is_none_or(|old| old >= time) {
                    return Ok(None);
                }
                Some(time)
            }
        };
        self.admit_expiry(sandbox, asked).map(Some)
    }

    /// The expiry time that a sandbox gets when a caller asks for `asked`. Clients that keep a sandbox alive do not know
    /// the end of its lifetime, so a time within the maximum from now is cut to it.
    fn admit_expiry(
        &self,
        sandbox: &Sandbox,
        asked: Option<Timestamp>,
    ) -> Result<Option<Timestamp>, Rejection> {
        let now = self.next_time();
        if sandbox.spec.template.run_limit.is_some() {
            return Ok(asked);
        }
        let ttl_seconds = Some(asked.map_or(0, |time| seconds_until(now, time)));
        self.check_ceilings(&sandbox.spec.name.namespace, Amounts { ttl_seconds, ..Amounts::default() })?;
        Ok(asked.into_iter().chain(sandbox.spec.template.lifetime_end).min())
    }

    /// Checks the amounts that are set. 0 means unlimited.
    pub(in crate::decide) fn check_ceilings(
        &self,
        namespace: &Label,
        amounts: Amounts,
    ) -> Result<(), Rejection> {
        let Some(rules) = self.state().sandbox_rules(namespace) else { return Ok(()) };
        for (Amount { name, value, format, .. }, ceiling) in amounts.each().into_iter().zip(rules.max.each())
        {
            let Some((value, max)) = value.zip(ceiling.value) else { continue };
            if value == 0 || value > max {
                let max = format(max);
                let value = if value == 0 { "no limit".to_owned() } else { format(value) };
                let why = format!(
                    "its maximum {name} for a sandbox is {max}, and this one would have {value}; ask for less, or ask an \
                     operator to raise the maximum"
                );
                return Err(Rejection::QuotaExceeded { namespace: namespace.clone(), why });
            }
        }
        Ok(())
    }
}

/// Rounds down, which tolerates a caller's clock that is slightly ahead.
fn seconds_until(now: Timestamp, time: Timestamp) -> u64 {
    (time.0.saturating_sub(now.0) / SECOND).max(1).cast_unsigned()
}

/// The steps of a build write to layers of their own, and the cases of a job to memory.
fn can_have_disk(spec: &SandboxSpec) -> bool {
    let writes_elsewhere =
        spec.template.is_build() || spec.template.job_needs.is_some_and(JobNeeds::has_cases);
    !(spec.template.image.is_empty() || spec.read_only_root || writes_elsewhere)
}

fn check_class(rules: &SandboxRules, spec: &SandboxSpec) -> Result<(), Rejection> {
    let Some(required) = &rules.runtime_class else { return Ok(()) };
    let problem = match &spec.template.runtime_class {
        _ if spec.template.image.is_empty() && !spec.template.is_build() => {
            "has no image; name one".to_owned()
        }
        Some(class) if class == required => return Ok(()),
        Some(class) => format!("would have {class}; use --runtime-class {required}"),
        None => "would have the default class".to_owned(),
    };
    let why = format!("its sandboxes must have the runtime class {required}, and this one {problem}");
    Err(Rejection::QuotaExceeded { namespace: spec.name.namespace.clone(), why })
}

/// Checks that sandboxes can have the amounts of these rules.
pub(super) fn check_rules(rules: &SandboxRules) -> Result<(), Rejection> {
    // In the order of `Amounts::each`: CPU, memory, disk and lifetime.
    let ranges = [
        (1, MAX_CPU_MILLIS),
        (1, MAX_MEMORY_BYTES),
        (MIN_VOLUME_BYTES, MAX_VOLUME_BYTES),
        (1, (MAX_DURATION_NANOS / SECOND).cast_unsigned()),
    ];
    let mut violations = Vec::new();
    for ((default, max), (least, most)) in rules.defaults.each().into_iter().zip(rules.max.each()).zip(ranges)
    {
        let Amount { name, field, format, .. } = max;
        for (kind, value) in [("defaults", default.value), ("max", max.value)] {
            let Some(value) = value else { continue };
            let rule = match max.value {
                _ if !(least..=most).contains(&value) => {
                    format!("be between {} and {}", format(least), format(most))
                }
                Some(max) if value > max => format!("not exceed the maximum {name} of {}", format(max)),
                _ => continue,
            };
            violations.push(Violation::new(
                format!("rules.{kind}.{field}"),
                format!("must {rule}, is {}", format(value)),
            ));
        }
    }
    let Overcommit { cpu_millis, memory_millis } = rules.overcommit.unwrap_or_default();
    for (field, ratio) in
        [("rules.cpu_overcommit_millis", cpu_millis), ("rules.memory_overcommit_millis", memory_millis)]
    {
        if let Some(ratio) = ratio.filter(|ratio| !OVERCOMMIT_MILLIS.contains(ratio)) {
            let ratio = f64::from(ratio) / 1000.0;
            violations.push(Violation::new(field, format!("must be a ratio from 1 to 1000, is {ratio}")));
        }
    }
    if rules.max_build_disk_bytes.is_some_and(|max| max < 1 << 20) {
        violations.push(Violation::new("rules.max_build_disk_bytes", "must be at least 1 MiB"));
    }
    if rules.runtime_class.as_ref().is_some_and(|class| class.len() > MAX_LABEL_TEXT_BYTES) {
        violations.push(Violation::new(
            "rules.runtime_class",
            format!("must have at most {MAX_LABEL_TEXT_BYTES} bytes"),
        ));
    }
    if let Some(sdk) = &rules.sdk {
        let mut require = |holds: bool, field: &str, rule: String| {
            violations.extend((!holds).then(|| Violation::new(format!("rules.templates.{field}"), rule)));
        };
        require(
            sdk.warm_min <= MAX_WARM_INSTANCES,
            "warm_min",
            format!("must be at most {MAX_WARM_INSTANCES}"),
        );
        if let Some(class) = &sdk.runtime_class {
            let is_short = class.len() <= MAX_LABEL_TEXT_BYTES;
            require(is_short, "runtime_class", format!("must have at most {MAX_LABEL_TEXT_BYTES} bytes"));
            if let Some(required) = &rules.runtime_class {
                require(
                    class == required,
                    "runtime_class",
                    format!("must be {required}, which every sandbox must have"),
                );
            }
        }
    }
    if violations.is_empty() { Ok(()) } else { Err(Rejection::Invalid(violations)) }
}
