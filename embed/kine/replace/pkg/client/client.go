// Package client forwards to Keelson's package embed/kine/client, which documents these names.
package client

import (
	"github.com/keelson-io/keelson/embed/kine/client"
	"github.com/keelson-io/keelson/embed/kine/endpoint"
)

type (
	Client = client.Client
	Value  = client.Value
)

var ErrNotFound = client.ErrNotFound

func New(config endpoint.ETCDConfig) (Client, error) { return client.New(config) }
