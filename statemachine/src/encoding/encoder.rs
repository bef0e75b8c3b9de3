//! A serde encoder for bincode's format. Every change of a record encodes it for its digest, and most values take one
//! byte. This encoder appends those inline, and leaves the others to bincode.

use bincode::enc::write::Writer;
use bincode::error::EncodeError;
use serde::ser::{self, Serialize};

/// bincode stores an unsigned integer up to this as a single byte.
pub(super) const MAX_SINGLE_BYTE: u8 = 250;

/// A value has no encoding in this format. The type has no fields, so that results need no memory.
#[derive(Debug, thiserror::Error)]
#[error("the value cannot be encoded")]
pub(super) struct Unencodable;

impl ser::Error for Unencodable {
    fn custom<T>(_: T) -> Self {
        Self
    }
}

type Result<T = ()> = std::result::Result<T, Unencodable>;

/// Appends values to a vector.
pub(super) struct Encoder<'a>(pub(super) &'a mut Vec<u8>);

impl Encoder<'_> {
    #[inline]
    fn unsigned(&mut self, value: impl Into<u64>) -> Result {
        let value = value.into();
        match u8::try_from(value) {
            Ok(byte @ ..=MAX_SINGLE_BYTE) => ser::Serializer::serialize_u8(self, byte),
            _ => self.primitive(value),
        }
    }

    #[inline]
    fn length(&mut self, length: Option<usize>) -> Result {
        self.unsigned(length.ok_or(Unencodable)? as u64)
    }

    #[inline(never)]
    fn primitive(&mut self, value: impl bincode::Encode) -> Result {
        bincode::encode_into_writer(value, self, bincode::config::standard()).map_err(|_| Unencodable)
    }
}

impl Writer for Encoder<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> std::result::Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

macro_rules! primitives {
    ($write:ident: $($method:ident $type:ty),*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Result {
            self.$write(value)
        }
    )*};
}

impl ser::Serializer for &mut Encoder<'_> {
    type Ok = ();
    type Error = Unencodable;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    primitives!(unsigned: serialize_bool bool, serialize_u16 u16, serialize_u32 u32, serialize_u64 u64);
    primitives!(primitive: serialize_i8 i8, serialize_i16 i16, serialize_i32 i32, serialize_i64 i64);
    primitives!(primitive: serialize_u128 u128, serialize_i128 i128);
    primitives!(primitive: serialize_f32 f32, serialize_f64 f64, serialize_char char);

    #[inline]
    fn serialize_u8(self, value: u8) -> Result {
        self.0.push(value);
        Ok(())
    }

    #[inline]
    fn serialize_str(self, value: &str) -> Result {
        self.serialize_bytes(value.as_bytes())
    }

    #[inline]
    fn serialize_bytes(self, value: &[u8]) -> Result {
        self.length(Some(value.len()))?;
        self.0.extend_from_slice(value);
        Ok(())
    }

    #[inline]
    fn serialize_none(self) -> Result {
        self.serialize_u8(0)
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        self.serialize_u8(1)?;
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result {
        Ok(())
    }

    fn serialize_unit_struct(self, _: &str) -> Result {
        Ok(())
    }

    #[inline]
    fn serialize_unit_variant(self, _: &str, index: u32, _: &str) -> Result {
        self.serialize_u32(index)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result {
        value.serialize(self)
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        _: &str,
        value: &T,
    ) -> Result {
        self.serialize_u32(index)?;
        value.serialize(self)
    }

    #[inline]
    fn serialize_seq(self, length: Option<usize>) -> Result<Self> {
        self.length(length).map(|()| self)
    }

    #[inline]
    fn serialize_map(self, length: Option<usize>) -> Result<Self> {
        self.serialize_seq(length)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self> {
        Ok(self)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self> {
        Ok(self)
    }

    fn serialize_struct(self, _: &str, _: usize) -> Result<Self> {
        Ok(self)
    }

    #[inline]
    fn serialize_tuple_variant(self, _: &str, index: u32, _: &str, _: usize) -> Result<Self> {
        self.serialize_u32(index).map(|()| self)
    }

    #[inline]
    fn serialize_struct_variant(self, _: &str, index: u32, _: &str, _: usize) -> Result<Self> {
        self.serialize_u32(index).map(|()| self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The parts of a compound value follow one another, without names or separators.
macro_rules! compounds {
    ($($trait:ident: $($method:ident($($name:ty)?))*;)*) => {$(
        impl ser::$trait for &mut Encoder<'_> {
            type Ok = ();
            type Error = Unencodable;

            $(
                #[inline]
                fn $method<T: Serialize + ?Sized>(&mut self, $(_: $name,)? value: &T) -> Result {
                    value.serialize(&mut **self)
                }
            )*

            fn end(self) -> Result {
                Ok(())
            }
        }
    )*};
}

compounds! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key() serialize_value();
    SerializeStruct: serialize_field(&'static str);
    SerializeStructVariant: serialize_field(&'static str);
}
