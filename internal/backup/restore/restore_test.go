package restore_test

import (
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func newTarget(t *testing.T, flags ...string) restore.Target {
	t.Helper()
	o, _, err := config.Load(config.Input{Args: append(flags,
		"--data-dir="+t.TempDir(), "--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1")})
	assert.OK(t, err)
	return restore.Target{Flags: &o, Logger: slog.New(slog.DiscardHandler), AtStart: true}
}

func wantData(t *testing.T, s restore.Target, want bool) {
	t.Helper()
	has, err := s.HasData(t.Context())
	assert.OK(t, err)
	assert.Equal(t, has, want)
}

// largeValue is too large to be read with an object's table.
const largeValue = 1 << 19

// newBackup returns the newest moment of a store with one key, and the path of the object that has the key.
func newBackup(t *testing.T) (b restore.Request, object string) {
	t.Helper()
	place := t.TempDir()
	s := nt.Begin(t, *newTarget(t, nt.RestoreIfEmptyFlags(place)...).Flags)
	c := nt.ClientAs(t, "", s.Ready(t).Address())
	nt.AwaitBackup(t, place, 1)
	value := make([]byte, largeValue)
	_, _ = rand.Read(value)
	rev := etcdtest.Create(t, c, "k", string(value))
	assert.OK(t, s.Stop())
	store := nt.AwaitBackup(t, place, rev)
	logs := store.Timelines[0].Logs
	listed, err := archive.List(t.Context(), returning{destination.NewReadDir(place)})
	assert.OK(t, err)
	from, err := source.FromListing(listed, source.Options{})
	assert.OK(t, err)
	b = restore.Request{From: from, Revision: 100}
	return b, filepath.Join(place, logs[len(logs)-1].Name())
}

// A store appears only after the caller has confirmed it. Its database counts as data, and so does its Raft log alone.
func TestConfirmAndHasData(t *testing.T) {
	b, _ := newBackup(t)
	s, refusal := newTarget(t, "--wal-dir="+t.TempDir()), errors.New("no")
	b.Confirm = func() error {
		wantData(t, s, false)
		assert.Equal(t, errors.Is(s.Clear(t.Context()), restore.ErrBusy), true)
		return refusal
	}
	_, err := s.Restore(t.Context(), b)
	assert.Equal(t, errors.Is(err, refusal), true)
	assert.OK(t, restore.Vacant(s.Flags))

	b.Confirm = nil
	_, err = s.Restore(t.Context(), b)
	assert.OK(t, err)
	wantData(t, s, true)
	assert.OK(t, os.Remove(datadir.Database.In(s.Flags.DataDir)))
	wantData(t, s, true)
	_, err = s.Restore(t.Context(), b)
	assert.Equal(t, errors.Is(err, restore.ErrHasData), true)
}

// A running server may replace an object while it is being restored. The restore then opens the moment again.
func TestObjectVanishesDuringRestore(t *testing.T) {
	b, object := newBackup(t)
	opened := 0
	b.Opened = func(*source.State) {
		if opened++; opened == 1 {
			assert.OK(t, os.Rename(object, object+".away"))
		}
	}
	r, err := newTarget(t).Restore(t.Context(), b)
	assert.OK(t, err)
	assert.Equal(t, r.Keys, 1)
	assert.Equal(t, opened, 2)
}

// returning is a place in which an object with the suffix .away comes back when a moment is opened. Reads of the large value
// do not bring it back, because the reader may try more than once.
type returning struct{ *destination.Directory }

func (p returning) ReadObject(ctx context.Context, name string, offset, length int64) ([]byte, error) {
	if length < largeValue {
		_ = os.Rename(p.String()+name+".away", p.String()+name)
	}
	return p.Directory.ReadObject(ctx, name, offset, length)
}
