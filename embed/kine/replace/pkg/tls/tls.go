// Package tls forwards to Keelson's package embed/kine/tls, which documents these names.
package tls

import "github.com/keelson-io/keelson/embed/kine/tls"

type Config = tls.Config
