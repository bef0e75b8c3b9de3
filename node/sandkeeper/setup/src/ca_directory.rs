//! The CA directory that `tls init` creates, and the changes that the other commands make to it.
//!
//! ```text
//! ca.crt             the roots of all generations
//! ca/1/, ca/2/       a generation: root.crt, root.key, issuer.crt, issuer.key
//! ca/current         the number of the generation that signs
//! ca/previous.crt    ca.crt as it was before the last step of a rotation
//! ca/retired/1/      the root of a retired generation, whose key opens the secrets keys in the backups of its time
//! ca/secrets.key     the key that every control node gets
//! ROLE/NAME/         the TLS directory of one identity
//! ```
//!
//! A step of a rotation can be repeated, which completes it after an interruption.

use std::fs;
use std::path::{Component, Path, PathBuf, absolute};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use sandkeeper_control::internal::backup_contents::Contents;
use sandkeeper_pki::{
    Authority, CertificateInfo, Identity, Kind, Profile, certificates_from_pem, files, generate_secrets_key,
};

const PRIVATE: &str = "ca";
const CURRENT: &str = "current";
const ROOT_CERTIFICATE: &str = "root.crt";
const PREVIOUS: &str = "previous.crt";
const RETIRED: &str = "retired";
const ROOT_KEY: &str = "root.key";
/// The shell script that makes the CLI use a client's certificate.
pub const CLIENT_ENV: &str = "client.env";
/// The most segments of an identity's path.
const MAX_DEPTH: usize = 3;

/// A CA directory.
#[derive(Debug)]
pub struct CaDirectory {
    dir: PathBuf,
    current: u32,
    issuer: Authority,
}

impl CaDirectory {
    /// Creates a CA for the cluster name `cluster` in `dir`, which must be missing or empty.
    pub fn create(dir: &Path, cluster: &str) -> Result<Self> {
        let root = Authority::generate(cluster)?;
        ensure!(
            !fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()),
            "{} is not empty; choose a new directory, or add a certificate with `sandkeeper tls issue`",
            dir.display()
        );
        let private = dir.join(PRIVATE);
        save_generation(&private, 1, &root)?;
        files::write(&private, files::SECRETS_KEY, &generate_secrets_key()?)?;
        files::write(dir, files::CA, root.certificate_pem())?;
        files::write(&private, CURRENT, "1\n")?;
        Self::open(dir)
    }

    /// Opens a directory that [`Self::create`] made.
    pub fn open(dir: &Path) -> Result<Self> {
        let private = dir.join(PRIVATE);
        let current = files::read_optional(&private, CURRENT)?.and_then(|text| text.trim().parse().ok());
        let current = current.with_context(|| {
            format!("{} is not a directory that `sandkeeper tls init` created", dir.display())
        })?;
        Ok(Self { dir: dir.to_owned(), current, issuer: load_issuer(&private, current)? })
    }

    /// The identity with this path in this CA's cluster.
    pub fn identity(&self, path: &str) -> Result<Identity, sandkeeper_pki::Error> {
        Identity::from_path(self.issuer.info().cluster.as_deref().unwrap_or_default(), path)
    }

    /// Writes a TLS directory with a new key to `out`, or else below the CA directory. Returns its path.
    pub fn issue(&self, profile: &Profile, out: Option<&Path>) -> Result<PathBuf> {
        let out = match out {
            Some(out) => out.to_owned(),
            None => self.dir.join(relative_dir(&profile.identity)?),
        };
        for key in [files::KEY, files::ISSUER_KEY, files::SECRETS_KEY] {
            ensure!(
                !out.join(key).exists(),
                "{} already exists; choose another directory with --out, or delete this one",
                out.join(key).display()
            );
        }
        let issued = self.issuer.issue(profile)?;
        let ca = files::read(&self.dir, files::CA)?;
        match profile.identity.kind {
            Kind::Node => {
                let secrets = files::read(&self.dir.join(PRIVATE), files::SECRETS_KEY)?;
                files::write(&out, files::SECRETS_KEY, &secrets)?;
                self.issuer.save(&out)?;
            }
            Kind::Agent => {}
            _ => files::write(&out, CLIENT_ENV, &client_env(&out)?)?,
        }
        files::write_credentials(&out, &ca, &issued.certificate, &issued.key)?;
        Ok(out)
    }

    /// Creates the next generation and adds its root to every `ca.crt`. Returns the TLS directories that it updated.
    pub fn trust_next(&self) -> Result<Vec<PathBuf>> {
        let generations = self.generations()?;
        ensure!(
            generations.iter().all(|number| *number >= self.current),
            "the previous rotation is not finished; run `sandkeeper tls rotate retire` first"
        );
        if !generations.contains(&(self.current + 1)) {
            let cluster = self.issuer.info().cluster.as_deref().context("the CA has no cluster name")?;
            save_generation(&self.dir.join(PRIVATE), self.current + 1, &Authority::generate(cluster)?)?;
        }
        self.write_bundle(&[self.current, self.current + 1])
    }

    /// Makes the newest generation sign, and renews every certificate below the CA directory with it.
    pub fn switch_issuer(&self) -> Result<Vec<PathBuf>> {
        let generations = self.generations()?;
        let [_, .., newest] = generations[..] else {
            bail!("there is no new CA; run `sandkeeper tls rotate trust` first");
        };
        let private = self.dir.join(PRIVATE);
        let issuer = load_issuer(&private, newest)?;
        let holders = self.write_bundle(&generations)?;
        for holder in &holders {
            if holder.join(files::ISSUER_KEY).exists() {
                issuer.save(holder)?;
            }
            let renewed = issuer.renew(&files::read(holder, files::CERTIFICATE)?)?;
            files::write(holder, files::CERTIFICATE, &renewed)?;
        }
        files::write(&private, CURRENT, &format!("{newest}\n"))?;
        Ok(holders)
    }

    /// Whether the newest generation signs, and an older one is still trusted.
    pub fn is_switched(&self) -> bool {
        self.require_switched().is_ok()
    }

    /// Lets the old root certify the new one, in the chain of the new issuer. Clients that still have only the old `ca.crt`
    /// then accept the new certificates.
    pub fn cross_sign(&self) -> Result<()> {
        let [.., old, new] = self.generations()?[..] else { bail!("there is no new CA") };
        let dir = self.generation(new);
        let chain = files::read(&dir, files::ISSUER_CERTIFICATE)?;
        if certificates_from_pem(&chain)?.len() == 1 {
            let cross = load_root(&self.generation(old))?.cross_sign(&load_root(&dir)?)?;
            files::write(&dir, files::ISSUER_CERTIFICATE, &(chain + &cross))?;
        }
        Ok(())
    }

    /// The issuer of the generation that signs.
    pub fn issuer(&self) -> &Authority {
        &self.issuer
    }

    /// The root of the generation that signs, with its key.
    pub fn root(&self) -> Result<Authority> {
        load_root(&self.generation(self.current))
    }

    /// The roots whose keys it has, including the retired ones.
    pub fn all_roots(&self) -> Result<Vec<Authority>> {
        let mut dirs: Vec<_> =
            self.generations()?.into_iter().map(|number| self.generation(number)).collect();
        let retired = self.dir.join(PRIVATE).join(RETIRED);
        if retired.exists() {
            dirs.extend(subdirectories(&retired)?);
        }
        // An operator may keep the root's key elsewhere.
        dirs.iter().filter(|dir| dir.join(ROOT_KEY).exists()).map(|dir| load_root(dir)).collect()
    }

    /// The text of `ca/secrets.key`, with the keys that a backup has escrowed for these roots.
    pub fn secrets_keys_for(&self, backup: &Contents) -> Result<String> {
        let own = files::read(&self.dir.join(PRIVATE), files::SECRETS_KEY)?;
        let root_keys: Vec<_> = self.all_roots()?.iter().map(Authority::key_pem).collect();
        backup
            .with_escrowed_keys(&own, &root_keys)
            .map_err(|why| anyhow!("cannot read the keys for secrets: {why}"))
    }

    /// Replaces `secrets.key` here and in the directories of the control nodes.
    pub fn write_secrets_keys(&self, keys: &str) -> Result<()> {
        let nodes = self.holders()?.into_iter().filter(|dir| dir.join(files::SECRETS_KEY).exists());
        for dir in nodes.chain([self.dir.join(PRIVATE)]) {
            // A node's directory may have further keys from a rotation by hand.
            let old = files::read(&dir, files::SECRETS_KEY)?;
            let further = old.lines().filter(|line| !keys.contains(line.trim()));
            let text: String = keys.lines().chain(further).flat_map(|line| [line, "\n"]).collect();
            files::write(&dir, files::SECRETS_KEY, &text)?;
        }
        Ok(())
    }

    fn generation(&self, number: u32) -> PathBuf {
        self.dir.join(PRIVATE).join(number.to_string())
    }

    /// The root of the generation that signs, in PEM.
    pub fn signing_root(&self) -> Result<String> {
        Ok(files::read(&self.dir.join(PRIVATE).join(self.current.to_string()), ROOT_CERTIFICATE)?)
    }

    /// Fails unless only the last step of a rotation is left.
    pub fn require_switched(&self) -> Result<()> {
        let generations = self.generations()?;
        ensure!(
            generations.last() == Some(&self.current),
            "the new CA does not sign yet; run `sandkeeper tls rotate issue` first"
        );
        ensure!(
            generations.len() > 1,
            "there is no old CA; start a rotation with `sandkeeper tls rotate trust`"
        );
        Ok(())
    }

    /// Removes the older roots from every `ca.crt`, and deletes the keys of their issuers.
    pub fn retire_previous(&self) -> Result<Vec<PathBuf>> {
        self.require_switched()?;
        let both = files::read(&self.dir, files::CA)?;
        if both != self.signing_root()? {
            files::write(&self.dir.join(PRIVATE), PREVIOUS, &both)?;
        }
        let holders = self.write_bundle(&[self.current])?;
        for number in self.generations()?.into_iter().filter(|number| *number < self.current) {
            let old = self.dir.join(PRIVATE).join(number.to_string());
            let retired = self.dir.join(PRIVATE).join(RETIRED).join(number.to_string());
            for name in [ROOT_CERTIFICATE, ROOT_KEY] {
                // An interrupted run may have deleted the file after copying it.
                if let Some(contents) = files::read_optional(&old, name)? {
                    files::write(&retired, name, &contents)?;
                }
            }
            fs::remove_dir_all(&old).with_context(|| format!("cannot delete {}", old.display()))?;
        }
        Ok(holders)
    }

    fn generations(&self) -> Result<Vec<u32>> {
        let dirs = subdirectories(&self.dir.join(PRIVATE))?;
        let mut numbers: Vec<u32> =
            dirs.iter().filter_map(|dir| dir.file_name()?.to_str()?.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    fn write_bundle(&self, generations: &[u32]) -> Result<Vec<PathBuf>> {
        let private = self.dir.join(PRIVATE);
        let root = |number: &u32| files::read(&private.join(number.to_string()), ROOT_CERTIFICATE);
        // A certificate counts as one of the first root that it leads to, and a cross-certificate makes it lead to both.
        let bundle: String = generations.iter().rev().map(root).collect::<Result<_, _>>()?;
        let holders = self.holders()?;
        for dir in holders.iter().chain([&self.dir]) {
            files::write(dir, files::CA, &bundle)?;
        }
        Ok(holders)
    }

    /// The TLS directories below the CA directory that are at the path of their certificate's identity.
    fn holders(&self) -> Result<Vec<PathBuf>> {
        let mut level = vec![self.dir.clone()];
        let mut holders = Vec::new();
        for _ in 0..MAX_DEPTH {
            level = level.iter().map(|dir| subdirectories(dir)).collect::<Result<Vec<_>>>()?.concat();
            for dir in &level {
                let Some(pem) = files::read_optional(dir, files::CERTIFICATE)? else { continue };
                let info = CertificateInfo::from_pem(&pem).map_err(|error| error.in_file(dir))?;
                if info.identity.is_some_and(|identity| self.dir.join(identity.path()) == *dir) {
                    holders.push(dir.clone());
                }
            }
        }
        holders.sort();
        Ok(holders)
    }
}

/// The identity's path as a directory. A node's name may be unfit for that.
pub fn relative_dir(identity: &Identity) -> Result<PathBuf> {
    let mut name = Path::new(&identity.id).components();
    ensure!(
        matches!(name.next(), Some(Component::Normal(first)) if *first == *identity.id),
        "{:?} cannot be the name of a directory; use `sandkeeper tls issue` with --out",
        identity.id
    );
    Ok(identity.path().into())
}

/// Writes a root and its issuer. The directory gets its name only when it is complete.
fn save_generation(private: &Path, number: u32, root: &Authority) -> Result<()> {
    let unfinished = private.join("unfinished");
    files::write(&unfinished, ROOT_CERTIFICATE, root.certificate_pem())?;
    files::write(&unfinished, ROOT_KEY, &root.key_pem())?;
    root.intermediate()?.save(&unfinished)?;
    let finished = private.join(number.to_string());
    fs::rename(&unfinished, &finished)
        .and_then(|()| fs::File::open(private)?.sync_all())
        .with_context(|| format!("cannot create {}", finished.display()))
}

fn load_root(dir: &Path) -> Result<Authority> {
    let root = Authority::from_pem(&files::read(dir, ROOT_CERTIFICATE)?, &files::read(dir, ROOT_KEY)?);
    Ok(root.map_err(|error| error.in_file(&dir.join(ROOT_KEY)))?)
}

fn load_issuer(private: &Path, number: u32) -> Result<Authority> {
    let dir = private.join(number.to_string());
    Authority::load(&dir)?.with_context(|| format!("{} is missing", dir.join(files::ISSUER_KEY).display()))
}

fn subdirectories(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.with_context(|| format!("cannot list {}", dir.display()))?;
    Ok(entries.iter().map(fs::DirEntry::path).filter(|path| path.is_dir()).collect())
}

fn client_env(dir: &Path) -> Result<String> {
    let dir = absolute(dir)?;
    let dir = dir.to_str().with_context(|| format!("{} is not valid UTF-8", dir.display()))?;
    let quoted = dir.replace('\'', r"'\''");
    let variables = [("CA", files::CA), ("CERT", files::CERTIFICATE), ("KEY", files::KEY)];
    let exports =
        variables.map(|(variable, file)| format!("export SANDKEEPER_{variable}_FILE='{quoted}/{file}'\n"));
    // A token would take precedence over the certificate.
    Ok(exports.concat() + "unset SANDKEEPER_TOKEN SANDKEEPER_TOKEN_FILE\n")
}
