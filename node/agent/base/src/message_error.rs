//! Declares the errors that consist of one message.

/// Declares an error type whose only content is its `reason`. The type says what has failed, and no caller tells
/// its cases apart.
#[macro_export]
macro_rules! message_error {
    ($(#[$doc:meta])* $visibility:vis struct $name:ident;) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $visibility struct $name {
            /// The message, for users.
            $visibility reason: String,
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&self.reason)
            }
        }

        impl std::error::Error for $name {}

        impl From<String> for $name {
            fn from(reason: String) -> Self {
                Self { reason }
            }
        }

        impl From<&str> for $name {
            fn from(reason: &str) -> Self {
                Self { reason: reason.to_owned() }
            }
        }
    };
}
