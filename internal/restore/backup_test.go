package restore_test

import (
	"crypto/rand"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/restore"
	"github.com/keelson-io/keelson/server/config"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
)

func newSite(t *testing.T, flags ...string) restore.Site {
	t.Helper()
	o, _, err := config.Load(config.Input{Args: append(flags,
		"--data-dir="+t.TempDir(), "--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1")})
	kt.OK(t, err)
	return restore.Site{Flags: &o, Logger: slog.New(slog.DiscardHandler), AtStart: true}
}

func wantData(t *testing.T, s restore.Site, want bool) {
	t.Helper()
	has, err := s.HasData(t.Context())
	kt.OK(t, err)
	kt.Equal(t, has, want)
}

// newBackup returns the newest moment of a store with one key, and the path of the object that has the key.
func newBackup(t *testing.T) (b restore.Backup, object string) {
	t.Helper()
	place := t.TempDir()
	s := nt.Begin(t, *newSite(t, nt.ComebackFlags(place)...).Flags)
	c := nt.ClientAs(t, "", s.Ready(t).Address())
	nt.AwaitBackup(t, place, 1)
	value := make([]byte, 1<<19) // too large to be read with the object's table
	_, _ = rand.Read(value)
	rev := kt.Create(t, c, "k", string(value))
	kt.OK(t, s.Stop())
	store := nt.AwaitBackup(t, place, rev)
	logs := store.Timelines[0].Logs
	b = restore.Backup{Revision: 100, Open: func() (*archive.View, error) { return store.Open(t.Context(), archive.OpenOptions{}) }}
	return b, filepath.Join(place, logs[len(logs)-1].Name())
}

// A store appears only after the caller has confirmed it. Its database counts as data, and so does its Raft log alone.
func TestConfirmAndHasData(t *testing.T) {
	b, _ := newBackup(t)
	s, refusal := newSite(t, "--wal-dir="+t.TempDir()), errors.New("no")
	b.Confirm = func() error {
		wantData(t, s, false)
		kt.Equal(t, errors.Is(s.Clear(t.Context()), restore.ErrBusy), true)
		return refusal
	}
	_, err := s.Restore(t.Context(), b)
	kt.Equal(t, errors.Is(err, refusal), true)
	kt.OK(t, restore.Vacant(s.Flags))

	b.Confirm = nil
	_, err = s.Restore(t.Context(), b)
	kt.OK(t, err)
	wantData(t, s, true)
	kt.OK(t, os.Remove(datastore.DatabaseIn(s.Flags.DataDir)))
	wantData(t, s, true)
	_, err = s.Restore(t.Context(), b)
	kt.Equal(t, errors.Is(err, restore.ErrHasData), true)
}

// A running server may replace an object while it is being restored. The restore then opens the moment again.
func TestObjectVanishesDuringRestore(t *testing.T) {
	b, object := newBackup(t)
	open, opened := b.Open, 0
	b.Open = func() (*archive.View, error) {
		if opened++; opened > 1 {
			kt.OK(t, os.Rename(object+".away", object))
			return open()
		}
		v, err := open()
		kt.OK(t, os.Rename(object, object+".away"))
		return v, err
	}
	r, err := newSite(t).Restore(t.Context(), b)
	kt.OK(t, err)
	kt.Equal(t, r.Keys, 1)
	kt.Equal(t, opened, 2)
}
