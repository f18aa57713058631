//! Clients' requests are sampled as a front end samples them. Their spans enter the hash of a run, so they must repeat.

use std::pin::pin;

use raftcache_base::runtime::clock::now;
use raftcache_base::trace::RequestSummary;
use raftcache_core::types::Error;
use raftcache_service::{Execute, Request, Response};

use crate::book::Book;

pub async fn execute(
    service: &dyn Execute,
    request: Request,
    book: &Book,
) -> Result<Response, Error> {
    let tracer = service.tracer();
    let (mut timeline, arrived, command) =
        (tracer.begin(None), request.arrived, request.operation.kind().name());
    let result = timeline.follow(pin!(service.execute(request))).await;
    let ended = now();
    let summary = RequestSummary {
        protocol: "",
        command,
        operations: 1,
        client: None,
        outcome: "",
        error: None,
        arrived,
        started: arrived,
        ended,
    };
    tracer.end_request(&timeline, &summary);
    for span in tracer.take_spans() {
        let is_own = Some(span.context.trace_id) == timeline.trace_id();
        assert!(
            span.start <= span.end && span.end <= ended && (!is_own || arrived <= span.start),
            "{span:?}"
        );
        book.note(format_args!(
            "span {} {:x} {:?}",
            span.name,
            span.context.span_id,
            span.end - span.start
        ));
    }
    result
}
