# `buf generate` writes the messages of primary.proto, the only ones that the client needs.
version: v2
inputs:
  - directory: ../../protos
    paths: [../../protos/primacy/consensus/v1/primary.proto]
plugins:
  - local: [go, run, google.golang.org/protobuf/cmd/protoc-gen-go]
    out: .
    opt: [module=primacy/client, Mprimacy/consensus/v1/primary.proto=primacy/client/internal/consensusv1]
