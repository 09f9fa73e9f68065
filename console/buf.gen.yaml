version: v2
clean: true
inputs:
  - directory: ../proto
    paths: [../proto/telegraft/v1, ../proto/chat]
plugins:
  - local: protoc-gen-es
    out: generated
    opt: target=ts
