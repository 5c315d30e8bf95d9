# `buf generate` writes the TypeScript stubs to gen/.
version: v2
clean: true
inputs:
  - directory: ../../protos
plugins:
  - local: node_modules/.bin/protoc-gen-es
    out: gen
    opt: [target=ts, import_extension=js]
    strategy: all
