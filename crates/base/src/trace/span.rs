//! A finished span. It holds no key and no value.

use std::borrow::Cow;

use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use raftcache_core::codec::forward_timing::SpanContext;

use crate::runtime::clock::Instant;

#[derive(Debug)]
pub struct Span {
    pub name: &'static str,
    pub kind: SpanKind,
    pub context: SpanContext,
    /// 0 for the root of a trace.
    pub parent_id: u64,
    pub start: Instant,
    pub end: Instant,
    /// The name of the error's reason. Its message may quote a key.
    pub error: Option<&'static str>,
    pub attributes: Vec<(&'static str, Attribute)>,
}

#[derive(Debug)]
pub enum Attribute {
    Number(u64),
    Text(Cow<'static, str>),
}
