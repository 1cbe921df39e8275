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
    - FIELD_NO_DELETE_UNLESS_NAME_RESERVED
    - FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED
  # The baseline still has the `Renewed` event, which no server ever sent. Remove these exceptions with the next baseline.
  ignore_only:
    FIELD_NO_DELETE:
      - proto/ticketlock/v1/lock.proto
    MESSAGE_NO_DELETE:
      - proto/ticketlock/v1/lock.proto
