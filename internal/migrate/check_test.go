package migrate

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
)

// put describes one write to a store. An empty value stands for a delete.
type put struct {
	revision, create int64
	key, value       string
}

// storeFile writes an etcd database file with this history.
func storeFile(t *testing.T, compact, current int64, puts ...put) (path string) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "snapshot")
	err := etcdfile.WriteFile(path, func(w *etcdfile.Writer) (*etcdfile.Meta, error) {
		for _, p := range puts {
			kv := &mvccpb.KeyValue{Key: []byte(p.key)}
			if p.value != "" {
				kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version = []byte(p.value), p.create, p.revision, p.revision-p.create+1
			}
			b, err := proto.Marshal(kv)
			if err != nil {
				return nil, err
			}
			if err := w.Add(etcdfile.Row{Revision: etcdfile.Revision{Main: p.revision}, Tombstone: p.value == "", KeyValue: b}); err != nil {
				return nil, err
			}
		}
		if len(puts) == 0 || puts[len(puts)-1].revision < current {
			if err := w.Add(etcdfile.Row{Revision: etcdfile.Revision{Main: current}}); err != nil {
				return nil, err
			}
		}
		m := &etcdfile.Meta{Compact: compact}
		return m.Complete(), nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// Check must compare the source with the state that a store had at the migration, and must not guess if that state is compacted.
// Some stores in this test have changed since the migration. The source has three keys, and its SQL indexes lack two of those keys.
func TestCheck(t *testing.T) {
	source := unindexed(t) // /a, /b and /c at revisions 3, 4 and 5
	a, b, c := put{3, 3, "/a", "a"}, put{4, 4, "/b", "b"}, put{5, 5, "/c", "c"}
	for name, s := range map[string]struct {
		compact, current int64
		puts             []put
		err              error
		// want lists these fields of Comparison: Equal, Changed, Restored, Missing, Different, Unknown, Hidden and Extra.
		want string
	}{
		"as it was":                {5, 5, []put{a, b, c}, nil, "3 0 0 [] [] [] [] []"},
		"never compacted":          {-1, 5, []put{a, b, c}, nil, "3 0 0 [] [] [] [] []"},
		"the fault":                {5, 5, []put{c}, ErrDiffers, "1 0 0 [/a /b] [] [] [] []"},
		"none":                     {5, 5, nil, ErrDiffers, "0 0 0 [/a /b /c] [] [] [] []"},
		"moved on":                 {5, 9, []put{a, b, c, {6, 3, "/a", "x"}, {7, 0, "/b", ""}, {8, 8, "/d", "d"}}, nil, "3 0 0 [] [] [] [] []"},
		"moved on after the fault": {5, 9, []put{c, {6, 6, "/a", "a"}, {7, 5, "/c", "x"}}, ErrDiffers, "1 0 1 [/b] [] [] [] []"},
		"another value":            {5, 5, []put{a, {4, 4, "/b", "x"}, c}, ErrDiffers, "2 0 0 [] [/b] [] [] []"},
		"an old value":             {5, 5, []put{{2, 2, "/a", "old"}, b, c}, ErrDiffers, "2 0 0 [] [/a] [] [] []"},
		"another key":              {5, 5, []put{{2, 2, "/x", "x"}, a, b, c}, ErrDiffers, "3 0 0 [] [] [] [] [/x]"},
		"compacted, and changed":   {8, 9, []put{a, b, {6, 5, "/c", "x"}}, nil, "2 1 0 [] [] [] [] []"},
		"compacted, and deleted":   {8, 9, []put{a, b}, ErrInconclusive, "2 0 0 [] [] [] [/c] []"},
		"compacted, and one deleted that was not hidden": {8, 9, []put{b, c}, ErrInconclusive, "2 0 0 [] [] [/a] [] []"},
		"compacted, and created anew":                    {8, 9, []put{a, b, {6, 6, "/c", "x"}}, ErrInconclusive, "2 0 0 [] [] [] [/c] []"},
		"compacted, and restored":                        {8, 9, []put{a, b, {6, 6, "/c", "c"}}, nil, "2 0 1 [] [] [] [] []"},
		"compacted, and another value":                   {8, 9, []put{a, b, {5, 5, "/c", "x"}}, ErrDiffers, "2 0 0 [] [/c] [] [] []"},
		"compacted, and another key":                     {8, 9, []put{a, b, c, {6, 2, "/x", "x"}, {7, 7, "/y", "y"}}, ErrDiffers, "3 0 0 [] [] [] [] [/x]"},
		"given the keys":                                 {-1, 12, []put{{10, 10, "/a", "a"}, {11, 11, "/b", "b"}, {12, 12, "/c", "c"}}, nil, "3 0 0 [] [] [] [] []"},
		"given the keys at early ones":                   {-1, 4, []put{{2, 2, "/a", "a"}, {3, 3, "/b", "b"}, {4, 4, "/c", "c"}}, nil, "3 0 0 [] [] [] [] []"},
		"given some of the keys":                         {-1, 4, []put{{2, 2, "/a", "a"}, {3, 3, "/b", "b"}, {4, 3, "/b", "x"}}, ErrDiffers, "2 0 0 [/c] [] [] [] []"},
		"given the keys, and compacted":                  {4, 4, []put{{2, 2, "/a", "a"}, {4, 3, "/b", "x"}}, ErrInconclusive, "1 1 0 [] [] [] [/c] []"},
	} {
		o := Options{From: Place{Kind: Kine, Dialect: kinetable.SQLite, Where: source}, To: Place{Kind: Snapshot, Where: storeFile(t, s.compact, s.current, s.puts...)}, Logger: quiet()}
		got, err := Check(t.Context(), o)
		text := fmt.Sprint(got.Equal, got.Changed, got.Restored, got.Missing, got.Different, got.Unknown, got.Hidden, got.Extra)
		if !errors.Is(err, s.err) || text != s.want || got.Revision != 5 || got.Keys != 3 || len(got.Notes) != 1 {
			t.Errorf("%s: %s, %v, want %s, %v; %+v", name, text, err, s.want, s.err, got)
		}
	}
}

// The source went on after the migration. The store's lower revision, and keys that the source has written again, look like new revisions.
func TestCheckFindsALaterDelete(t *testing.T) {
	copied := []put{{2, 2, "/a", "a"}, {3, 3, "/b", "b"}, {4, 4, "/c", "c"}, {5, 5, "/gone", "g"}}
	for name, later := range map[string][]put{
		"nothing else":      nil,
		"one key rewritten": {{7, 2, "/a", "a"}},
		"all rewritten":     {{7, 2, "/a", "a"}, {8, 3, "/b", "b"}, {9, 4, "/c", "c"}},
		"changed back":      {{7, 2, "/a", "x"}, {8, 2, "/a", "a"}},
		"created again":     {{7, 0, "/a", ""}, {8, 8, "/a", "a"}},
	} {
		got, err := Check(t.Context(), Options{
			From:   Place{Kind: Snapshot, Where: storeFile(t, -1, 9, slices.Concat(copied, []put{{6, 0, "/gone", ""}}, later)...)},
			To:     Place{Kind: Snapshot, Where: storeFile(t, -1, 5, copied...)},
			Logger: quiet(),
		})
		if !errors.Is(err, ErrDiffers) || fmt.Sprint(got.Extra) != "[/gone]" {
			t.Errorf("%s: got %+v and %v, want the extra key /gone", name, got, err)
		}
	}
}

// A running server as the target may have other keys. Its first key has the source's create revision by chance.
func TestCheckIgnoresOtherKeysOfARunningTarget(t *testing.T) {
	got, err := Check(t.Context(), Options{
		From:   Place{Kind: Snapshot, Where: storeFile(t, -1, 9, put{3, 3, "/b", "b"}, put{9, 2, "/a", "a"})},
		To:     Place{Kind: Snapshot, Where: storeFile(t, -1, 4, put{2, 2, "/a", "a"}, put{3, 3, "/other", "o"}, put{4, 4, "/b", "b"})},
		Logger: quiet(),
	})
	if err != nil || got.Equal != 2 {
		t.Errorf("got %+v and %v, want two equal keys", got, err)
	}
}
