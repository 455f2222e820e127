version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
    - COMMENTS
  # The package `google.rpc` is defined by Google, and its name does not follow these rules.
  ignore:
    - proto/google
  rpc_allow_google_protobuf_empty_requests: false
breaking:
  use:
    - FILE
    - FIELD_NO_DELETE_UNLESS_NAME_RESERVED
    - FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED
  # These files have lost fields that only served releases before 0.6.0.
  ignore_only:
    FIELD_NO_DELETE:
      - proto/remuda/raft/v1/raft.proto
      - proto/remuda/v1/agent.proto
      - proto/remuda/v1/cluster.proto
    # `wait_for_processes` has become optional, so that its default can be true. Its encoding is the same.
    FIELD_SAME_CARDINALITY:
      - proto/remuda/v1/pool.proto
