apiVersion: v2
name: decklog
description: A replicated key-value server that speaks the etcd v3 API. The cluster manages its own members.
type: application
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.25.0-0"
keywords: [etcd, key-value]
