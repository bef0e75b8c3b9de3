//! A program for each release, which uses the public Rust items that the release added. Compiling it is the test.
//!
//! It checks paths, variants, fields, standard traits, the names of methods that are not generic, and implementations of
//! the gRPC server traits. cargo-semver-checks would report every item that has moved to another crate as removed.

#![allow(unused, deprecated, unused_qualifications, reason = "resolving the names is the check")]

use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::str::FromStr;

use futures::Stream;
use futures::stream::Empty;
use sandkeeper_proto::v1;
use serde::Serialize;
use tonic::{Request, Response, Status, Streaming};

macro_rules! paths {
    ($($parent:ident)::+: $($name:ident)+) => { const _: () = { use $($parent)::+::{$($name as _),+}; }; };
}

macro_rules! traits {
    ($type:ty: $($name:ident)+) => {
        const _: fn() = || {
            fn implements<T: $($name +)+>() {}
            implements::<$type>();
        };
    };
}

macro_rules! fields {
    ($type:ty: $($name:ident)+) => { const _: fn($type) = |value| { $(let _ = value.$name;)+ }; };
}

macro_rules! methods {
    ($type:ty: $($name:ident)+) => { const _: fn() = || { $(let _ = <$type>::$name;)+ }; };
}

macro_rules! server {
    ($trait:path: [$($stream:ident = $item:ty;)*] $($method:ident($request:ty) -> $response:ty;)+) => {
        const _: () = {
            struct Mock;

            #[tonic::async_trait]
            impl $trait for Mock {
                $(type $stream = Empty<Result<$item, Status>>;)*
                $(async fn $method(&self, _: Request<$request>) -> Result<Response<$response>, Status> {
                    Err(Status::unavailable("a mock"))
                })+
            }
        };
    };
}

include!("9d66995.rs");
include!("6800da9c.rs");
include!("f2a14374.rs");
include!("cf1b3b5d.rs");
include!("4417dbac.rs");
