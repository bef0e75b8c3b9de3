//! E2B's API for sandboxes: exactly-once creates, access, and the routes that today's SDKs do not call.
