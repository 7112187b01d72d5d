apiVersion: v2
name: keelson
description: An etcd v3 server whose members manage their own cluster
type: application
# A test compares the version with internal/base/release/VERSION.
version: 0.7.0
# This is the image's default tag. make release replaces it with the tag of the released image.
appVersion: dev
kubeVersion: ">=1.30.0-0"
keywords: [etcd]
