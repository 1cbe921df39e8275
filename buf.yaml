version: v2
modules:
  - path: proto
  - path: crates/content/proto
lint:
  use:
    - STANDARD
  # Two calls exist for the socket and for the network, with the same messages.
  ignore_only:
    RPC_REQUEST_RESPONSE_UNIQUE:
      - proto/ticketlock/v1/admin.proto
      - proto/ticketlock/v1/operator.proto
breaking:
  use:
    - FILE
