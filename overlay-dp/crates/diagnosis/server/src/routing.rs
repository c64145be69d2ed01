//! What axum's `routing` offers, with one type for all handlers. Axum compiles its whole way to a handler for each type
//! of them, which took a sixth of this crate's time.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{self, MethodRouter};
use futures_util::future::BoxFuture;

use super::caller::ForRequest;

/// Any handler, behind a pointer.
struct Boxed<S>(Arc<dyn Fn(Request, S) -> BoxFuture<'static, Response> + Send + Sync>);

impl<S: ForRequest> Boxed<S> {
    fn new<H: Handler<T, S>, T>(handler: H) -> Boxed<S> {
        Boxed(Arc::new(move |request, state: S| {
            let (handler, state) = (handler.clone(), state.for_request(&request));
            Box::pin(async { handler.call(request, state.await).await })
        }))
    }
}

impl<S> Clone for Boxed<S> {
    fn clone(&self) -> Boxed<S> {
        Boxed(self.0.clone())
    }
}

impl<S: 'static> Handler<(), S> for Boxed<S> {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, state: S) -> Self::Future {
        (self.0)(request, state)
    }
}

/// Answers GET requests with `handler`.
pub(super) fn get<H: Handler<T, S>, T, S: ForRequest>(handler: H) -> MethodRouter<S> {
    routing::get(Boxed::new(handler))
}

/// Answers POST requests with `handler`.
pub(super) fn post<H: Handler<T, S>, T, S: ForRequest>(handler: H) -> MethodRouter<S> {
    routing::post(Boxed::new(handler))
}

/// Answers DELETE requests with `handler`.
pub(super) fn delete<H: Handler<T, S>, T, S: ForRequest>(handler: H) -> MethodRouter<S> {
    routing::delete(Boxed::new(handler))
}
