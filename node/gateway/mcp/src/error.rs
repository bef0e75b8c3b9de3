//! The errors of tools. A model reads them, so they say which tool or argument helps.

use rmcp::model::{ContentBlock, IntoContents};
use sandkeeper_client::{ClientError, Reason};

/// The text of a failed tool call.
#[derive(Debug)]
pub(crate) struct ToolError(pub String);

impl ToolError {
    /// An invalid argument. `problem` continues its name, as in "must not be empty".
    pub(crate) fn invalid(argument: &str, problem: impl std::fmt::Display) -> Self {
        Self(format!("`{argument}` {problem}."))
    }
}

impl From<ClientError> for ToolError {
    fn from(error: ClientError) -> Self {
        let advice = match error.known_reason() {
            Reason::SandboxNotFound => "It may have expired. Call list_sandboxes or create_sandbox.",
            Reason::TemplateNotFound => "Call list_templates to see which templates exist.",
            Reason::NameTaken => "Use that sandbox, or omit `name` to get a new one.",
            Reason::NotRunning => {
                "Only a running sandbox can be used. Call list_sandboxes or create_sandbox."
            }
            Reason::NoCapacity
                if error.refusal().is_some_and(|refusal| refusal.missing_capability().is_some()) =>
            {
                "Do not retry with the same options. Tell the user what the cluster lacks."
            }
            Reason::NoCapacity | Reason::QuotaExceeded => {
                "Terminate a sandbox that you created and no longer need, or tell the user."
            }
            Reason::PermissionDenied | Reason::Unauthenticated => {
                "Do not retry. Tell the user that this server's token does not allow the call."
            }
            _ if error.may_have_taken_effect() => {
                "The call may have taken effect. Check before you repeat it."
            }
            _ => return Self(error.to_string()),
        };
        Self(format!("{error}\n{advice}"))
    }
}

impl IntoContents for ToolError {
    fn into_contents(self) -> Vec<ContentBlock> {
        vec![ContentBlock::text(self.0)]
    }
}
