# `buf generate` writes the Go stubs to gen/.
version: v2
clean: true
inputs:
  - directory: ../../protos
managed:
  enabled: true
  override:
    # The name of the module in go.mod, followed by `out` below.
    - file_option: go_package_prefix
      value: example.com/follow/gen
plugins:
  - local: [go, tool, protoc-gen-go]
    out: gen
    opt: paths=source_relative
    strategy: all
  - local: [go, tool, protoc-gen-go-grpc]
    out: gen
    opt: paths=source_relative
    strategy: all
