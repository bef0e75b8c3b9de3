//! What the job of a submission remembers of its request.

use bytes::Bytes;

/// The tag of all jobs that are submissions.
pub(super) const TAG: &str = "judge0";

/// Gateways of other releases read this, so never reuse or renumber a field.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Attachment {
    /// A JSON object with the remaining attributes, as responses have them.
    #[prost(string, tag = "1")]
    pub settings: String,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub source_code: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub stdin: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    pub expected_output: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub additional_files: Option<Bytes>,
}
