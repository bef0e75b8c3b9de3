//! Describes the containers that fetch the remote sources of `ADD`.
//!
//! They have the sandbox's network, and no file of an image. This program downloads a URL. The host's Git checks out a
//! repository, so that container sees the host's programs and libraries, read-only.

use std::io;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use percent_encoding::percent_decode_str;
use sandkeeper_agent_shim::download;
use sandkeeper_builder::{Mount, MountSource, Repository};
use sandkeeper_proto::v1;
use url::Url;

/// The build arguments that a fetch gets.
const PROXIES: [&str; 4] = ["http_proxy", "https_proxy", "all_proxy", "no_proxy"];
/// The directories of the host that Git needs.
const PROGRAMS: [&str; 4] = ["/usr", "/bin", "/lib", "/lib64"];

/// A process that writes to [`download::TARGET`].
pub(super) struct Fetch {
    /// `None` for this program's downloader.
    pub(super) args: Option<Vec<String>>,
    pub(super) env: Vec<String>,
    pub(super) mounts: Vec<Mount>,
}

impl Fetch {
    fn new(url: &Url, task: &v1::BuildTask) -> Self {
        let arguments = task.recipe.iter().flat_map(|recipe| &recipe.args);
        let proxies = arguments
            .map(|(name, value)| (name.to_lowercase(), value))
            .filter(|(name, _)| PROXIES.contains(&name.as_str()));
        let mut env: Vec<_> = proxies.map(|(name, value)| format!("{name}={value}")).collect();
        env.push(format!("{}={url}", download::URL));
        Self { args: None, env, mounts: Vec::new() }
    }

    pub(super) fn of_url(url: &str, task: &v1::BuildTask) -> io::Result<Self> {
        let url = parse(url)?;
        let mut fetch = Self::new(&url, task);
        let host = url.host_str().unwrap_or_default();
        let token = secret(task, &format!("HTTP_AUTH_TOKEN_{host}"))?.map(|token| format!("Bearer {token}"));
        let header = token.or(secret(task, &format!("HTTP_AUTH_HEADER_{host}"))?);
        fetch.env.extend(header.map(|value| format!("{}={value}", download::AUTHORIZATION)));
        Ok(fetch)
    }

    /// Blocks.
    pub(super) fn of_repository(repository: &Repository, task: &v1::BuildTask) -> io::Result<Self> {
        let mut url = parse(&repository.url)?;
        let header = git_authorization(&url, task)?;
        // Git would store a login in `.git/config`. This fails only for a URL that cannot have one.
        let _ = (url.set_username(""), url.set_password(None));
        let mut fetch = Self::new(&url, task);
        let mut config = vec![("core.logAllRefUpdates".to_owned(), "false".to_owned())];
        let origin = url.origin().ascii_serialization();
        config.extend(
            header.map(|value| (format!("http.{origin}/.extraHeader"), format!("Authorization: {value}"))),
        );
        for (index, (key, value)) in config.iter().enumerate() {
            fetch.env.extend([
                format!("GIT_CONFIG_KEY_{index}={key}"),
                format!("GIT_CONFIG_VALUE_{index}={value}"),
            ]);
        }
        let count = config.len().to_string();
        let reference = repository.reference.as_str();
        let variables = [
            ("PATH", "/usr/local/bin:/usr/bin:/bin"),
            ("GIT_ALLOW_PROTOCOL", "http:https:git"),
            ("GIT_CONFIG_COUNT", count.as_str()),
            ("GIT_CONFIG_NOSYSTEM", "1"),
            ("GIT_HTTP_LOW_SPEED_LIMIT", "1"),
            ("GIT_HTTP_LOW_SPEED_TIME", "300"),
            ("GIT_SSL_CAINFO", download::AUTHORITIES),
            ("GIT_TERMINAL_PROMPT", "0"),
            ("TARGET", download::TARGET),
            ("REFERENCE", reference),
            ("COMMIT", if repository.names_commit() { reference } else { "" }),
            ("SUBMODULES", if repository.submodules { "1" } else { "" }),
        ];
        fetch.env.extend(variables.map(|(name, value)| format!("{name}={value}")));
        fetch.args = Some(["/bin/sh", "-c", include_str!("git.sh")].map(str::to_owned).to_vec());
        for target in PROGRAMS.map(Path::new).into_iter().filter(|path| path.is_dir()) {
            let source = MountSource::Bind { path: target.canonicalize()?, read_only: true };
            fetch.mounts.push(Mount { target: target.to_owned(), source });
        }
        Ok(fetch)
    }
}

fn parse(url: &str) -> io::Result<Url> {
    Url::parse(url).map_err(|error| io::Error::other(format!("the URL is invalid: {error}")))
}

/// The header for the URL's own login, or else for the most specific secret.
fn git_authorization(url: &Url, task: &v1::BuildTask) -> io::Result<Option<String>> {
    let basic = |login: &[u8]| Ok(Some(format!("Basic {}", BASE64_STANDARD.encode(login))));
    if !url.username().is_empty() || url.password().is_some() {
        let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        return basic(&percent_decode_str(&login).collect::<Vec<_>>());
    }
    // A secret that names no host is never sent unencrypted.
    let any_host = (url.scheme() == "https").then(String::new);
    for suffix in std::iter::once(format!(".{}", url.authority())).chain(any_host) {
        if let Some(header) = secret(task, &format!("GIT_AUTH_HEADER{suffix}"))? {
            return Ok(Some(header));
        }
        if let Some(token) = secret(task, &format!("GIT_AUTH_TOKEN{suffix}"))? {
            return basic(format!("x-access-token:{token}").as_bytes());
        }
    }
    Ok(None)
}

fn secret(task: &v1::BuildTask, id: &str) -> io::Result<Option<String>> {
    let Some(bytes) = task.secrets.as_ref().and_then(|secrets| secrets.files.get(id)) else {
        return Ok(None);
    };
    match str::from_utf8(bytes).map(str::trim) {
        Ok(text) if !text.contains(char::is_control) => Ok(Some(text.to_owned())),
        _ => Err(io::Error::other(format!("the secret {id} must be one line of text"))),
    }
}
