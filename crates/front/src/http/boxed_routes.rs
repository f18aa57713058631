//! Routes whose handlers share one type. axum compiles a stack of services for each type of handler, so only the routes of
//! data commands, where an allocation counts, keep their own.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use futures_util::future::{BoxFuture, FutureExt as _};

use super::handler::{Http, Shared};

type BoxedHandler = Arc<dyn Fn(Request, Arc<Http>) -> BoxFuture<'static, Response> + Send + Sync>;

pub(super) fn get<T: 'static>(handler: impl Handler<T, Arc<Http>>) -> MethodRouter<Arc<Http>> {
    route(MethodFilter::GET, boxed(handler))
}

pub(super) fn post<T: 'static>(handler: impl Handler<T, Arc<Http>>) -> MethodRouter<Arc<Http>> {
    route(MethodFilter::POST, boxed(handler))
}

pub(super) fn delete<T: 'static>(handler: impl Handler<T, Arc<Http>>) -> MethodRouter<Arc<Http>> {
    route(MethodFilter::DELETE, boxed(handler))
}

fn boxed<T: 'static>(handler: impl Handler<T, Arc<Http>>) -> BoxedHandler {
    Arc::new(move |request: Request, http: Arc<Http>| handler.clone().call(request, http).boxed())
}

fn route(method: MethodFilter, handler: BoxedHandler) -> MethodRouter<Arc<Http>> {
    on(method, move |State(http): Shared, request: Request| handler(request, http))
}
