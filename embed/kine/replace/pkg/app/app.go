// Package app forwards to Keelson's package embed/kine/app, which documents these names.
package app

import (
	"github.com/keelson-io/keelson/embed/kine/app"
	"github.com/keelson-io/keelson/embed/kine/endpoint"
)

type App = app.App

func New() *App { return app.New() }

func Config(args []string) endpoint.Config { return app.Config(args) }
