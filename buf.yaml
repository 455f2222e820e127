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
  # Releases before 0.5.0 had no `go_package`. Their users had to pass one to the generator, and that still takes precedence.
  except:
    - FILE_SAME_GO_PACKAGE
