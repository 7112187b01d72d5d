package kine

import (
	"context"
	"slices"

	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
)

// This file starts a server on the store that a takeover has chosen, with the work that kine's file or table then needs.

// StartInPlace is like server.StartInstance. table is what the caller has passed to takeover.Run. It is the zero value if there was no takeover.
func StartInPlace(ctx context.Context, table takeover.Options, o config.Options, host server.Environment) (*server.Instance, error) {
	if table.File != "" {
		host.Attachments = append(slices.Clip(host.Attachments), keeping(table))
	}
	s, err := server.StartInstance(ctx, o, host)
	if err == nil && table.Postgres.URL != "" {
		s.AtStop(takeover.Watch(ctx, table, s.Conditions()))
	}
	return s, err
}

// keeping keeps kine's file current. A server may open its store several times before it is ready, and each gets a new keeper.
func keeping(table takeover.Options) store.Attachment {
	var k *takeover.Keeper
	return store.Attachment{
		Open: func(s *store.Store) error {
			k = takeover.NewKeeper(table, s.Data)
			return nil
		},
		Begin:      func(ctx context.Context) error { return k.Begin(ctx) },
		Observe:    func(u sqllog.Update) { k.Observe(u) },
		Run:        func(ctx context.Context) error { return k.Run(ctx) },
		Span:       store.AfterLaunch,
		Offer:      func() store.Offer { return store.Offer{Checks: []condition.Check{k.Check, k.CheckReplaced}} },
		Defragment: func(ctx context.Context) error { return k.Erase(ctx) },
		Close:      func() { k.Close() },
	}
}
