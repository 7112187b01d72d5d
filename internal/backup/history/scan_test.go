package history

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// TestBatchAcrossWindows checks that a change gets the time of its batch, even if the batch ends in another window.
func TestBatchAcrossWindows(t *testing.T) {
	log, end := memory.NewDatabase().Open(), drivers.End{}
	sizes := []int32{scanWindow - 2, 4, scanWindow - 2}
	for i, n := range sizes {
		batch := &drivers.Batch{ID: drivers.BatchID{byte(i + 1)}, Time: time.Unix(int64(i+2), 0)}
		r := mvcc.NewRestorer(0, func(e drivers.Entry) error {
			batch.Entries = append(batch.Entries, e)
			return nil
		})
		for sub := range n {
			if err := r.Put(fmt.Sprint(sub), &mvcc.Version{Main: int64(i + 2), Sub: sub, Create: 2, Count: 1}, nil); err != nil {
				t.Fatal(err)
			}
		}
		if err := log.Append(t.Context(), end, batch); err != nil {
			t.Fatal(err)
		}
		end = drivers.End{Position: end.Position + int64(n), Batch: batch.ID}
	}
	for _, newest := range []bool{false, true} {
		var all []Change
		err := (&scanner{State: new(source.State), log: log}).changes(t.Context(), newest, func(*mvcc.Event) bool { return true }, func(changes []Change) error {
			all = append(all, changes...)
			return nil
		})
		if err != nil || int64(len(all)) != end.Position {
			t.Fatalf("newest %t: got %d changes, want %d: %v", newest, len(all), end.Position, err)
		}
		if newest {
			slices.Reverse(all)
		}
		for i, c := range all {
			if c.Position != int64(i+1) || c.Written != time.Unix(c.Main, 0).UnixMilli() {
				t.Fatalf("newest %t: change %d is %+v", newest, i, c)
			}
		}
	}
}

func TestSelection(t *testing.T) {
	words := []string{"a", "aa", "ab", "a\xff", "b", "\xff", "\xff\xff"}
	for _, prefix := range append(words, "") {
		for _, first := range words {
			for _, second := range words {
				s := Keys{Prefix: prefix, Except: []string{first, second}}.Selection()
				for _, key := range words {
					if want := strings.HasPrefix(key, prefix) && !strings.HasPrefix(key, first) && !strings.HasPrefix(key, second); s.Has(key) != want {
						t.Errorf("%q without %q and %q: has(%q) is not %t", prefix, first, second, key, want)
					}
				}
			}
		}
	}
}
