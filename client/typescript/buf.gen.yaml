version: v2
plugins:
  # ts-proto has types that refuse unknown fields, and stubs for gRPC's own library.
  - local: protoc-gen-ts_proto
    out: src/generated
    strategy: all
    opt:
      - forceLong=bigint # A number is exact only up to 2^53.
      - env=node
      - importSuffix=.js
      - outputServices=grpc-js
      - outputJsonMethods=false
