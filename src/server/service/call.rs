//! Provides the `call!` macro for gRPC methods that simply delegate to one function.

/// Defines a unary gRPC method with the default deadline. The body is written as `|service, request, deadline| future`,
/// where the future resolves to the response or a `Failure`.
macro_rules! call {
    (
        $service:ty, $method:ident, $request:ty, $response:ty,
        |$this:ident, $message:ident, $deadline:ident| $answer:expr
    ) => {
        $crate::util::method::method!($service, $method, $request, $response, |$this, request| {
            let $deadline = $crate::service::middleware::Deadline::of(&request, std::time::Duration::ZERO);
            let $message = request.into_inner();
            $this.replica.respond($answer.await)
        });
    };
}

pub(super) use call;
