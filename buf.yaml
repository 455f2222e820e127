version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
    - COMMENTS
  # The name of the package `google.rpc` is given, and does not follow these rules.
  ignore:
    - proto/google
  rpc_allow_google_protobuf_empty_requests: false
breaking:
  use:
    - FILE
