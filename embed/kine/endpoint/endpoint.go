// Package endpoint replaces kine's package of the same name. It starts Keelson on kine's database, and takes over the data.
//
// It differs from kine's package in these ways:
//
//   - The log goes to Config.Logger or slog.Default(), not to logrus.
//   - Config.GRPCServer must be nil.
//   - Keelson never creates the key /registry/health, so Config.DisableHealthKey has no effect.
//   - A program that exits without waiting for Config.WaitGroup loses no write. But its SQLite file may stay sealed for kine.
//   - The package requires Linux and cgo.
//
// To configure a backup, put the flags into Config.Flags. A program that runs kine's command line with package app sets environment
// variables instead, such as KEELSON_BACKUP_TO for --backup-to.
package endpoint

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/embed/kine/tls"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/kine"
	"github.com/keelson-io/keelson/server"
)

const (
	// KineSocket is the default of Config.Listener.
	KineSocket = kine.DefaultSocket
	// GracefulStopTimeout limits how long the server keeps answering clients after the context passed to Listen ends.
	GracefulStopTimeout = 2 * time.Second
)

// Config has the fields of kine's Config, and three more: Logger, Flags and OnFailure. The Flags field holds extra keelson command-line flags.
type Config = kine.Config

// ETCDConfig says how clients reach the store.
type ETCDConfig struct {
	Endpoints []string
	TLSConfig tls.Config
	// LeaderElect reports whether other control planes may use the same store.
	LeaderElect bool
}

// Listen starts a server, and returns once the server is ready for clients. The server runs until ctx ends.
// If config.Endpoint has the URLs of an etcd, Listen starts nothing and returns those URLs.
//
// If the server fails later, it calls config.OnFailure. Without that function it panics, as an embedded etcd does.
//
// One failure is handled differently: Postgres has lost or replaced writes that clients have already seen, for example in a failover.
// A restart would not fix that, so the server does not panic. Instead:
//
//  1. The server records the loss in the database, and calls OnFailure with an error that wraps ErrDiverged of Keelson's package drivers.
//  2. The server keeps running, but refuses every request until an operator decides how to continue. If the program is restarted
//     during that time, Listen blocks until the operator has decided.
//  3. When the operator has resolved the loss, a server that has been refusing requests stops, so that the program can be restarted.
//     The server calls OnFailure again, or panics if OnFailure is nil.
func Listen(ctx context.Context, config Config) (ETCDConfig, error) {
	if config.Remote() {
		return ETCDConfig{Endpoints: strings.Split(config.Endpoint, ","), TLSConfig: config.BackendTLSConfig, LeaderElect: true}, nil
	}
	logger := reason.PlainLogger(cmp.Or(config.Logger, slog.Default()).Handler())
	config.Listener = kine.DecodeListener(config.Listener)
	s, err := kine.Start(ctx, config, kine.Program{Host: server.Environment{Logger: logger}})
	if err != nil {
		return ETCDConfig{}, err
	}
	if err := s.Register(config.MetricsRegisterer); err != nil {
		logger.Warn("the server's metrics are not shown", "error", err) // metric names collide if the program also links etcd
	}
	cmp.Or(config.WaitGroup, new(sync.WaitGroup)).Go(func() {
		select {
		case <-s.Done():
		case err := <-s.Store().Diverged():
			// The server runs on, and refuses every request. A panic would restart it before an operator has chosen how to continue.
			if config.OnFailure != nil {
				config.OnFailure(fmt.Errorf("keelson refuses all requests: %w", err))
			}
			<-s.Done()
		}
		err, unasked := s.Close(), ctx.Err() == nil
		if unasked {
			err = fmt.Errorf("keelson has stopped: %w", cmp.Or(err, errors.New("the reason is in its log")))
		}
		if err != nil {
			logger.Error("the server failed", "error", err)
		}
		switch {
		case !unasked:
		case config.OnFailure != nil:
			config.OnFailure(err)
		default:
			panic(err) // a program that was written for kine has no other way to notice
		}
	})
	return ETCDConfig{Endpoints: s.ClientURLs(), TLSConfig: tls.Config{CAFile: config.ServerTLSConfig.CAFile}, LeaderElect: config.Shared()}, nil
}
