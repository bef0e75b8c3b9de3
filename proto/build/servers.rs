//! Adjusts the servers that tonic has generated. tonic has no option for either change.

use std::error::Error;

/// The methods that a service gained after its first release. Implementations from before lack them.
///
/// A method that returns a stream also has an associated type, which cannot have a default. Add such a method only to
/// a new service.
const ADDED_METHODS: &[&str] = &[
    "adopt_volumes",
    "claim_job_callback",
    "delete_activity",
    "depart_agent",
    "finish_job_callback",
    "fork_sandbox",
    "forward_port",
    "get_protection",
    "get_sandbox_stats",
    "install_keys",
    "keep_signing_key",
    "list_egress_authorities",
    "list_job_callbacks",
    "list_jobs",
    "list_sandbox_tokens",
    "list_secrets_keys",
    "list_url_signers",
    "find_url_signer",
    "reencrypt_secrets",
    "resume_sandbox",
    "revert_volume",
    "rotate_egress_authority",
    "review_restore",
    "rotate_token",
    "set_backup_schedule",
    "set_protection",
    "share_template",
    "start_sandbox",
    "stop_sandbox",
    "suspend_sandbox",
    "verify_volumes",
];

/// Gives each added method a default that returns UNIMPLEMENTED, as a server from before does. tonic's own default
/// stubs would remove the associated types.
pub(crate) fn add_defaults(mut code: String) -> Result<String, Box<dyn Error>> {
    for method in ADDED_METHODS {
        // A client's method has `pub` after the indentation.
        let start = code.find(&format!("  async fn {method}("));
        let end = start.and_then(|start| Some(start + code[start..].find(';')?));
        let end = end.ok_or_else(|| format!("no server trait has the method {method}"))?;
        code.replace_range(end..=end, &format!(" {{ Err(tonic::Status::unimplemented({method:?})) }}"));
    }
    Ok(code)
}

/// Serves every unary method through `src/unary.rs`.
pub(crate) fn share_unary_handler(code: &str) -> Result<String, Box<dyn Error>> {
    const TONIC: &str = "tonic::server::Grpc::new(";
    const SHARED: &str = "crate::unary::Handler::new(";
    let mut methods = code.split(TONIC);
    let mut changed = methods.next().unwrap_or_default().to_owned();
    for method in methods {
        changed.extend([if method.contains("grpc.unary(method,") { SHARED } else { TONIC }, method]);
    }
    if changed.contains(SHARED) { Ok(changed) } else { Err("no server has a unary method".into()) }
}
