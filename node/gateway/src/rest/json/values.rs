//! The JSON forms of times, enumerations and lists.

use jiff::Timestamp;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::error::ApiError;

/// A time in RFC 3339 form.
#[derive(Clone, Copy)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(value_type = String, format = DateTime, examples("2030-01-02T15:04:05Z")))]
pub(crate) struct Time(pub i64);

impl Time {
    /// The time of these Unix nanoseconds, where 0 means none.
    pub(crate) fn from_nanos(nanos: i64) -> Option<Self> {
        (nanos != 0).then_some(Self(nanos))
    }
}

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Timestamp::from_nanosecond(self.0.into()).unwrap_or_default().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let time = String::deserialize(deserializer)?.parse::<Timestamp>().ok();
        let nanos = time.and_then(|time| i64::try_from(time.as_nanosecond()).ok()).filter(|nanos| *nanos > 0);
        nanos.map(Self).ok_or_else(|| {
            D::Error::custom("must be a time such as \"2030-01-02T15:04:05Z\", after 1970 and before 2262")
        })
    }
}

/// Defines an enumeration with the variants of a protobuf enumeration, in lower case. `Unspecified` becomes `None`.
macro_rules! enumeration {
    ($(#[$attribute:meta])* $name:ident { $($variant:ident),* }) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, serde::Serialize, serde::Deserialize)]
        #[cfg_attr(test, derive(utoipa::ToSchema))]
        #[serde(rename_all = "snake_case")]
        pub(in crate::rest) enum $name {
            $($variant),*
        }

        impl $name {
            pub(in crate::rest) fn from_wire(wire: sandkeeper_client::v1::$name) -> Option<Self> {
                match wire {
                    sandkeeper_client::v1::$name::Unspecified => None,
                    $(sandkeeper_client::v1::$name::$variant => Some(Self::$variant)),*
                }
            }
        }

        impl From<$name> for i32 {
            fn from(value: $name) -> Self {
                match value {
                    $($name::$variant => sandkeeper_client::v1::$name::$variant.into()),*
                }
            }
        }
    };
}
pub(in crate::rest) use enumeration;

/// The name of a protobuf value without its prefix, in lower case.
pub(in crate::rest) fn lower_case(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_ascii_lowercase()
}

/// The items of a list that is separated by commas.
pub(in crate::rest) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').filter(|item| !item.is_empty())
}

/// Converts every element.
pub(in crate::rest) fn convert_all<T, U: From<T>>(values: Vec<T>) -> Vec<U> {
    values.into_iter().map(U::from).collect()
}

/// The mask of an update, with the fields that are given.
pub(in crate::rest) fn mask(fields: &[(&str, bool)]) -> Result<prost_types::FieldMask, ApiError> {
    let given = fields.iter().filter(|(_, is_given)| *is_given);
    let paths: Vec<_> = given.map(|(name, _)| (*name).to_owned()).collect();
    if paths.is_empty() {
        return Err(ApiError::invalid("body", "must have a field to change"));
    }
    Ok(prost_types::FieldMask { paths })
}

/// Tells a field that is `null` from one that is absent.
pub(in crate::rest) fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}
