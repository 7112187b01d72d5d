apiVersion: v2
name: keelson
description: An etcd v3 server whose members manage their own cluster
type: application
# Both versions follow internal/base/release/VERSION. A test compares them.
version: 0.5.0
appVersion: v0.5.0
kubeVersion: ">=1.30.0-0"
keywords: [etcd]
