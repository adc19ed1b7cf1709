# For `buf generate`: see proto/writing-a-client.md.
version: v2
plugins:
  - local: protoc-gen-go
    out: .
  - local: protoc-gen-go-grpc
    out: .
