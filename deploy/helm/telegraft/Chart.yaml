apiVersion: v2
name: telegraft
description: A cluster of Telegraft hosts, for replicated state machines from WebAssembly components
type: application
version: 0.7.0
appVersion: "0.7.0"
kubeVersion: ">=1.25.0-0"
