//! Provides the `calls!` macro for gRPC methods that simply delegate to one function.

/// Defines unary gRPC methods with the default deadline. Each row has the form `method(Request) -> Response = future`,
/// where the future resolves to the response or a `Failure`.
macro_rules! calls {
    ($service:ty, |$this:ident, $message:ident, $deadline:ident| {
        $($method:ident($request:ident) -> $response:ident = $answer:expr;)+
    }) => {$(
        $crate::util::method::method!($service, $method, v1::$request, v1::$response, |$this, request| {
            let $deadline = $crate::service::middleware::Deadline::of(&request, std::time::Duration::ZERO);
            let $message = request.into_inner();
            $this.replica.respond($answer.await)
        });
    )+};
}

pub(super) use calls;
