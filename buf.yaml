version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
    - COMMENTS
  # These are copies of Google's definitions of error details, for clients that do not use reflection.
  ignore:
    - proto/google
  rpc_allow_google_protobuf_empty_requests: false
breaking:
  use:
    - FILE
