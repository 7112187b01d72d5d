package nodetest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// RestoreIfEmptyFlags returns the flags of a server that keeps a continuous backup in a directory, and restores it after a loss.
func RestoreIfEmptyFlags(place string) []string {
	return []string{"--backup-to=" + place, "--backup-continuous=10ms", "--restore-if-empty"}
}

// AwaitBackup waits until the directory has a whole moment at this revision or later. It returns the store of that moment.
func AwaitBackup(t *testing.T, place string, revision int64) *archive.StoreBackup {
	t.Helper()
	return AwaitBackupIn(t, destination.NewReadDir(place), revision)
}

// AwaitBackupIn is like AwaitBackup, for any place.
func AwaitBackupIn(t *testing.T, place destination.Target, revision int64) (store *archive.StoreBackup) {
	t.Helper()
	await.Until(t, fmt.Sprint("a backup of revision ", revision), func() bool {
		c, err := archive.List(t.Context(), place)
		if err != nil {
			return false
		}
		i := slices.IndexFunc(c.Stores, func(s *archive.StoreBackup) bool {
			head := s.Timelines[0].Head()
			return head != nil && head.Last.Revision >= revision
		})
		if i >= 0 {
			store = c.Stores[i]
		}
		return i >= 0
	})
	return store
}

// Starting is a server whose start may wait.
type Starting struct {
	Log testlog.Log
	// Stop stops the server, or its start. It returns the error of either.
	Stop func() error

	opened chan struct{}
	node   *Node
	err    error
}

// Begin opens and runs a server in the background, until Stop is called or the test ends.
func Begin(t *testing.T, opts config.Options) *Starting {
	ctx, cancel := context.WithCancel(t.Context())
	s, ended := &Starting{opened: make(chan struct{})}, make(chan error, 1)
	go func() {
		s.node, s.err = Open(ctx, opts, s.Log.Logger())
		close(s.opened)
		if s.err != nil {
			ended <- s.err
			return
		}
		ended <- errors.Join(s.node.Run(ctx), s.node.Close())
	}()
	s.Stop = sync.OnceValue(func() error {
		cancel()
		return <-ended
	})
	t.Cleanup(func() {
		if err := s.Stop(); t.Failed() {
			t.Logf("%s ended with %v, and logged:\n%s", opts.Name, err, &s.Log)
		}
	})
	return s
}

// Opened waits until the start has opened the store, and returns its error.
func (s *Starting) Opened(t *testing.T) error {
	t.Helper()
	await.Value(t, "the start to open the store", s.opened)
	return s.err
}

// Ready waits until the server serves clients.
func (s *Starting) Ready(t *testing.T) *Node {
	t.Helper()
	assert.OK(t, s.Opened(t))
	AwaitReady(t, s.node)
	return s.node
}

// Waits waits until the server has logged a reason for waiting. The start must not have ended.
func (s *Starting) Waits(t *testing.T, reason string) {
	t.Helper()
	await.Success(t, "the start to say why it waits", func(context.Context) error {
		select {
		case <-s.opened:
			t.Fatalf("the start ended with %v; want it to wait because %q", s.err, reason)
		default:
		}
		return s.Log.Has(reason)
	})
}
