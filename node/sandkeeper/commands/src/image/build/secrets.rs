//! Build secrets and registry logins.

use std::collections::BTreeMap;
use std::env;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::text_file;
use sandkeeper_client::{Client, v1, versions};
use sandkeeper_image_format::credentials::stored_login;
use sandkeeper_image_format::name::ImageName;

/// The cluster's limit for all secrets of a build.
const MAX_BYTES: u64 = 64 * 1024;

#[derive(Debug, PartialEq)]
enum Source<'a> {
    File(&'a str),
    Variable(&'a str),
}

/// Parses the syntax of `docker build --secret`. Returns the ID and the source.
fn parse(text: &str) -> Option<(&str, Source<'_>)> {
    let mut id = None;
    let mut kind = None;
    let mut file = None;
    let mut variable = None;
    for part in text.split(',') {
        let (key, value) = part.split_once('=').filter(|(_, value)| !value.is_empty())?;
        let field = match key {
            "id" => &mut id,
            "type" => &mut kind,
            "src" | "source" => &mut file,
            "env" => &mut variable,
            _ => return None,
        };
        *field = Some(value);
    }
    let id = id?;
    let source = match (kind, file, variable) {
        (None | Some("env"), None, name) | (Some("env"), name, None) => Source::Variable(name.unwrap_or(id)),
        (None | Some("file"), path, None) => Source::File(path.unwrap_or(id)),
        _ => return None,
    };
    Some((id, source))
}

/// Reads the secret of one `--secret`. The error does not quote the flag, which may wrongly hold the value. Blocks.
pub fn read(flag: &str) -> anyhow::Result<(String, Vec<u8>)> {
    let (id, source) =
        parse(flag).context("invalid --secret: expected id=ID,src=FILE or id=ID,env=VARIABLE")?;
    let failed = || format!("cannot read the secret {id}");
    let value = match source {
        Source::Variable(name) => env::var_os(name)
            .context("its environment variable is not set")
            .with_context(failed)?
            .into_encoded_bytes(),
        Source::File(path) => {
            let file = text_file::open(Path::new(path)).with_context(failed)?;
            let mut value = Vec::new();
            file.take(MAX_BYTES + 1).read_to_end(&mut value).with_context(failed)?;
            value
        }
    };
    ensure!(value.len() as u64 <= MAX_BYTES, "the secret {id} is larger than the limit of 64 KiB");
    Ok((id.to_owned(), value))
}

/// The user's logins for the registries that the build pulls from.
pub async fn logins(
    recipe: &v1::BuildRecipe,
    client: &Client,
    namespace: &str,
) -> Result<BTreeMap<String, v1::RegistryLogin>, CliError> {
    let mut hosts = BTreeMap::<String, Vec<ImageName>>::new();
    for name in sandkeeper_dockerfile::plan::base_images(recipe).context("invalid Dockerfile")? {
        // The build reports an invalid name, with its line.
        let Ok(parsed) = ImageName::parse(&name) else { continue };
        match client
            .get_image(v1::ImageRef { namespace: namespace.to_owned(), name }, v1::ReadOptions::default())
            .await
        {
            // A cluster image needs no login.
            Ok(_) => {}
            Err(error) if error.refusal().is_some() => {
                hosts.entry(parsed.registry().to_owned()).or_default().push(parsed)
            }
            Err(error) => return Err(error.into()),
        }
    }
    let mut logins = BTreeMap::new();
    for (host, images) in hosts {
        let mut found = Vec::new();
        for image in images {
            let login = stored_login(&image)
                .await
                .inspect_err(|why| note(format!("warning: building without your login: {why}")));
            found.push((image.repository(), login.unwrap_or_default()));
        }
        // podman can have several logins for one registry.
        if found.iter().all(|(_, login)| *login == found[0].1) {
            found = vec![(host, found.swap_remove(0).1)];
        }
        for (key, login) in found {
            let Some(login) = login else { continue };
            if !login.is_basic(&key)
                && let Err(old) = client.require_version(versions::BUILD_OPTIONS, "this kind of login").await
            {
                note(format!("warning: building without your login for {key}: {old}"));
                continue;
            }
            note(format!("Using your Docker login for {key}."));
            logins.insert(key, login);
        }
    }
    Ok(logins)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_have_the_syntax_of_docker() {
        for (text, source) in [
            ("id=a,src=f", Source::File("f")),
            ("type=file,source=f,id=a", Source::File("f")),
            ("id=a,env=V", Source::Variable("V")),
            ("id=a,type=env,src=V", Source::Variable("V")),
            ("id=a", Source::Variable("a")),
        ] {
            assert_eq!(parse(text), Some(("a", source)), "{text}");
        }
        for text in ["", "hunter2", "src=f", "id=", "id=a,src=f,env=V", "id=a,value=hunter2", "id=a,type=ssh"]
        {
            let error = read(text).unwrap_err().to_string();
            assert!(error.starts_with("invalid --secret") && !error.contains("hunter2"), "{text}: {error}");
        }
    }
}
