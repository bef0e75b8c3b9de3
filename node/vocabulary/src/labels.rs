//! The labels that Sandkeeper reserves. They are stored, so a name never changes.

/// Begins every reserved label. E2B's API does not show such labels as metadata.
pub const PREFIX: &str = "sandkeeper/";

// Options of previews. Read them through `PreviewOptions`.

/// Lists a sandbox's public ports, such as `3000,8080`.
pub const PUBLIC_PORTS: &str = "sandkeeper/public-ports";
/// With the value `true`, all ports but the code interpreter's are public, at the gateways that allow that.
pub const PUBLIC_TRAFFIC: &str = "sandkeeper/public-traffic";
/// Lists the pages that may use the previews, such as `https://app.example.com,http://localhost:3000`.
pub const PREVIEW_ORIGINS: &str = "sandkeeper/preview-origins";
/// The host that a sandbox's previews present, such as `localhost` or `localhost:${PORT}`.
pub const PREVIEW_HOST: &str = "sandkeeper/preview-host";

// Who created a sandbox.

/// The id of the SSH key that owns a box.
pub const SSH_KEY: &str = "sandkeeper/ssh-key";
/// The program that created the sandbox, such as `mcp`.
pub const CREATED_BY: &str = "sandkeeper/created-by";

// What E2B's API records about sandboxes and snapshots.

/// When the owner got the sandbox, in RFC 3339. A warm instance was created earlier than that.
pub const STARTED_AT: &str = "sandkeeper/started-at";
/// E2B's name for the template or snapshot. Built templates have it, and forks, for which the cluster records none.
/// It also begins every other label that describes a built template.
pub const TEMPLATE: &str = "sandkeeper/template";
/// On forks and snapshots: the cluster's template that limits their egress rules.
pub const ORIGIN: &str = "sandkeeper/origin";
/// How many seconds the sandbox is kept while it is paused, or `forever`.
pub const PAUSED_RETENTION: &str = "sandkeeper/paused-retention";
/// Present from a pause until the next timeout is set. The sandbox's expiry is then the end of its retention.
pub const RETAINED: &str = "sandkeeper/retained";
/// Set to a fork's id once the fork has its own labels. Until then, a fork has its source's labels.
pub const FORK: &str = "sandkeeper/fork";
/// Marks a snapshot, with its id in E2B's API: the name that it was given, or else its sandbox's name. It is set last.
pub const SNAPSHOT: &str = "sandkeeper/snapshot";
/// The id of the sandbox that a snapshot was taken from.
pub const SNAPSHOT_OF: &str = "sandkeeper/snapshot-of";

// What E2B's API records about templates and their builds.

/// The id of the build that made a template's image.
pub const TEMPLATE_BUILD: &str = "sandkeeper/template-build";
/// The tags, separated by commas, of all templates that got this specification. Each template's name has its own.
pub const TEMPLATE_TAGS: &str = "sandkeeper/template-tags";
/// A template's defaults for commands, in JSON.
pub const TEMPLATE_DEFAULTS: &str = "sandkeeper/template-defaults";
/// What E2B's API needs to know about a build, in JSON.
pub const BUILD_NOTES: &str = "sandkeeper/e2b";

// Labels of images on an agent.

/// Keeps `Healthcheck` and `Shell` in a parsed image configuration, as a JSON object. Only Docker's format defines them.
pub const DOCKER_FIELDS: &str = "sandkeeper/docker-fields";
/// Begins the labels that list the scopes of a blob in containerd, which stores each blob once. A blob without any is
/// public.
pub const SCOPE_PREFIX: &str = "sandkeeper/scope.";
/// Marks an image that was pulled for a sandbox, not by an operator, and may be evicted.
pub const PULLED_FOR: &str = "sandkeeper/pulled-for";

/// The labels in which the `containerd` runtime keeps its record of a container.
pub mod containerd {
    /// The owning agent. A container without this label is unmanaged.
    pub const AGENT: &str = "sandkeeper/agent";
    /// That agent's data directory. Agents of two clusters on one host may have the same id.
    pub const DATA_DIR: &str = "sandkeeper/data-dir";
    /// The id of the sandbox's cluster.
    pub const CLUSTER: &str = "sandkeeper/cluster";
    /// The sandbox's namespace.
    pub const NAMESPACE: &str = "sandkeeper/namespace";
    /// The sandbox's name.
    pub const NAME: &str = "sandkeeper/name";
    /// The sandbox's generation.
    pub const GENERATION: &str = "sandkeeper/generation";
    /// The sandbox's create timestamp.
    pub const CREATED: &str = "sandkeeper/create-timestamp";
    /// The expiry in Unix nanoseconds. Absent if it never expires.
    pub const EXPIRES: &str = "sandkeeper/expires";
    /// Names the container's copy of the supervisor. Containers of release 0.1.0 and adopted ones lack it.
    pub const SUPERVISOR: &str = "sandkeeper/supervisor";
    /// The name of the container extension with the whole spec.
    pub const SPEC: &str = "sandkeeper/spec";
    /// That extension's type URL, which containerd does not interpret.
    pub const SPEC_TYPE: &str = "sandkeeper/spec+json";
}
