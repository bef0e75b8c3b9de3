//! Proves possession of an SSH key. `ssh-keygen` signs, so agents, passphrases and security keys work as they do for `ssh`.

use std::io::IsTerminal as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use sandkeeper_syntax::ssh_key::{SIGNATURE_DOMAIN, is_signed, parse};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::time::timeout;

/// A person may have to type a passphrase or touch a security key.
const SIGN_TIMEOUT: Duration = Duration::from_mins(1);

/// Signs the name of a namespace with the private key of `public_key`, which is in the SSH agent or next to `own_file`, a
/// file with only this key. `None`: the private key or `ssh-keygen` is not available.
pub(super) async fn sign(public_key: &str, own_file: Option<&Path>, namespace: &str) -> Option<String> {
    let copy;
    let file = if let Some(file) = own_file.filter(|file| file.extension().is_some_and(|end| end == "pub")) {
        file
    } else {
        copy = tempfile::NamedTempFile::new().ok()?;
        tokio::fs::write(copy.path(), public_key).await.ok()?;
        copy.path()
    };
    let mut command = Command::new("ssh-keygen");
    command.args(["-q", "-Y", "sign", "-n", SIGNATURE_DOMAIN, "-f"]).arg(file);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    if !std::io::stderr().is_terminal() {
        // A script must not wait for a passphrase.
        command.env("SSH_ASKPASS_REQUIRE", "force").env("SSH_ASKPASS", "false").stderr(Stdio::null());
    }
    let mut child = command.spawn().ok()?;
    child.stdin.take()?.write_all(namespace.as_bytes()).await.ok()?;
    let output = timeout(SIGN_TIMEOUT, child.wait_with_output()).await.ok()?.ok()?;
    let signature = String::from_utf8(output.stdout).ok()?;
    is_signed(&parse(public_key).ok()?.digest, namespace, &signature).then_some(signature)
}
