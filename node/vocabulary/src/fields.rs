//! How a request says that a field is unset.

/// Leaves out an empty message, so that a request without it also works with an older cluster.
pub fn if_set<M: Default + PartialEq>(message: M) -> Option<M> {
    (message != M::default()).then_some(message)
}
