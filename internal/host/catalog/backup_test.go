package catalog

import (
	"errors"
	"slices"
	"testing"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
)

var first = &Entry{
	Name: "red", ID: "red_a", Location: "red_b", State: Active, ClientNames: []string{"rød"}, ServerCert: "cert", ServerKey: "key",
}

func child(e *Entry, quota int64) *Entry {
	next := *e
	next.Quota, next.Past = quota, append(slices.Clone(e.Past), e.Stamp())
	return &next
}

// save saves entries as hosts would that have all listed the backup before. It returns the new history.
func save(t *testing.T, b *Backup, h History, entries ...*Entry) History {
	t.Helper()
	for _, e := range entries {
		if err := b.Save(t.Context(), h, e); err != nil {
			t.Fatal(err)
		}
	}
	all, err := b.List(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return all["red"]
}

func TestFormat(t *testing.T) {
	b := &Backup{Place: destination.NewWriteDir(t.TempDir())}
	if got, want := save(t, b, nil, child(first, 1)).Newest(), "catalog/v1/red/00000001.red_a.c58c9e83e23a6408.70306459281a8e0d.none"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	if err := b.Place.PutObject(t.Context(), "catalog/v2/x", []byte("x")); err != nil {
		t.Fatal(err)
	}
	if _, err := b.List(t.Context()); !errors.Is(err, archive.ErrNewer) {
		t.Errorf("a later format: %v", err)
	}
}

func TestHostsSaveAtOnce(t *testing.T) {
	b, second := &Backup{Place: destination.NewWriteDir(t.TempDir())}, child(first, 1)
	h := save(t, b, nil, second, first)
	if e, err := b.Read(t.Context(), h, nil); err != nil || e.Quota != 1 {
		t.Errorf("got %v, %v, want the descendant", e, err)
	}
	h = save(t, b, h, child(second, 2), child(second, 3))
	if _, err := b.Read(t.Context(), h, nil); !errors.Is(err, ErrForked) {
		t.Errorf("reading the entries of two clones: %v", err)
	}
	if err := b.Save(t.Context(), h, child(second, 2)); !errors.Is(err, ErrBackupNewer) {
		t.Errorf("saving one of them again: %v", err)
	}
}

func TestNewRecipientGetsKey(t *testing.T) {
	b := &Backup{Place: destination.NewWriteDir(t.TempDir())}
	h := save(t, b, nil, first)
	for range 2 {
		secret, err := age.GenerateHybridIdentity()
		if err != nil {
			t.Fatal(err)
		}
		b.Recipients = []age.Recipient{secret.Recipient()}
		h = save(t, b, h, first)
		if e, err := b.Read(t.Context(), h, []age.Identity{secret}); err != nil || e.ServerKey != first.ServerKey {
			t.Errorf("got %v, %v, want the key", e, err)
		}
	}
}
