//! Provides the `method!` macro, which defines gRPC service methods that compile quickly.

/// Defines a gRPC service method. The body is written as `|service, request| expression`, and may use `.await`.
///
/// The body goes into a separate function that lacks the lifetime bounds of the trait method. Under those bounds the
/// compiler cannot cache trait results, and proves again at every step that the whole replica is `Send`. That would
/// make `#[async_trait]` the slowest part of compiling this crate.
macro_rules! method {
    ($service:ty, $method:ident, $request:ty, $response:ty, |$this:ident, $message:ident| $answer:expr) => {
        fn $method<'life, 'call>(
            &'life self,
            request: tonic::Request<$request>,
        ) -> futures_util::future::BoxFuture<'call, Result<tonic::Response<$response>, tonic::Status>>
        where
            'life: 'call,
            Self: 'call,
        {
            fn answer(
                $this: &$service,
                $message: tonic::Request<$request>,
            ) -> futures_util::future::BoxFuture<'_, Result<tonic::Response<$response>, tonic::Status>> {
                Box::pin(async move { $answer })
            }
            answer(self, request)
        }
    };
}

pub(crate) use method;
