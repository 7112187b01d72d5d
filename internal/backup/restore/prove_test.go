package restore

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// entriesOf returns the entries that Write makes from f, and the ID of the last batch.
func entriesOf(t *testing.T, f *etcdfile.File, o Options) (all []drivers.Entry, id drivers.BatchID) {
	t.Helper()
	log := memory.NewDatabase().Open()
	end, err := Write(t.Context(), log, f, o)
	if err != nil {
		t.Fatal(err)
	}
	err = log.Scan(t.Context(), drivers.ScanOptions{Values: true}, func(e []drivers.Entry) error {
		all = append(all, e...)
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return all, end.Batch
}

func logOf(t *testing.T, entries []drivers.Entry, id drivers.BatchID) drivers.Log {
	t.Helper()
	log := memory.NewDatabase().Open()
	if err := log.Append(t.Context(), drivers.End{}, &drivers.Batch{ID: id, Entries: slices.Clone(entries)}); err != nil {
		t.Fatal(err)
	}
	return log
}

func made(t *testing.T, f *etcdfile.File, o Options) drivers.Log {
	t.Helper()
	entries, id := entriesOf(t, f, o)
	return logOf(t, entries, id)
}

func members(id uint64) *mvcc.Bootstrap {
	return &mvcc.Bootstrap{ClusterID: 5, Members: []*pb.Member{{ID: id, Name: "a", PeerURLs: []string{"http://a"}}}}
}

func TestProveAcceptsWrittenLog(t *testing.T) {
	s := filled(t)
	f := snapshotOf(t, s)
	want, err := s.HashKV(t.Context(), 0)
	if err != nil {
		t.Fatal(err)
	}
	rev, keys, count := s.Index().Rev, s.Index().Keys(), int64(len(rows(t, f)))
	for _, o := range []Options{{}, {Members: members(1)}, {Bump: 1000}, {Bump: 7, Members: members(1)}} {
		var proved int64
		o.Proved = func(rows int64) { proved = rows }
		got, err := Prove(t.Context(), made(t, f, o), f, o)
		if err != nil {
			t.Fatal(err)
		}
		if proved != count {
			t.Errorf("%d rows were proven, of %d", proved, count)
		}
		summary := Summary{Revision: rev + o.Bump, Compact: 200, Keys: keys, Rows: count, Leases: 1, Hash: want.Sum}
		if o.Bump > 0 {
			summary.Compact = summary.Revision
			restored := serve(t, made(t, f, o))
			h, err := restored.HashKV(t.Context(), 0)
			if err != nil {
				t.Fatal(err)
			}
			summary.Hash = h.Sum
		}
		if got != summary {
			t.Errorf("bumped by %d: %+v, want %+v", o.Bump, got, summary)
		}
	}
}

// Prove detects every missing, duplicated or altered entry.
func TestProveDiffers(t *testing.T) {
	slow.Test(t)
	f := snapshotOf(t, filled(t))
	for _, o := range []Options{{Members: members(1)}, {Bump: 1000}} {
		entries, id := entriesOf(t, f, o)
		check := func(what string, i int, altered []drivers.Entry) {
			t.Helper()
			if _, err := Prove(t.Context(), logOf(t, altered, id), f, o); err == nil {
				t.Errorf("bumped by %d: entry %d of %d, of kind %d: %s", o.Bump, i+1, len(entries), entries[i].Kind, what)
			}
		}
		for i := range entries {
			check("it is missing", i, slices.Delete(slices.Clone(entries), i, i+1))
			check("it comes twice", i, slices.Insert(slices.Clone(entries), i, entries[i]))
			for _, field := range []func(*drivers.Entry) *[]byte{
				func(e *drivers.Entry) *[]byte { return &e.Meta },
				func(e *drivers.Entry) *[]byte { return &e.Value },
			} {
				for b := range *field(&entries[i]) {
					if i%5 > 0 && entries[i].Kind == mvcc.KindPut && b != len(*field(&entries[i]))-1 {
						continue
					}
					altered := slices.Clone(entries)
					p := field(&altered[i])
					*p = bytes.Clone(*p)
					(*p)[b] ^= 1
					check("a bit is flipped", i, altered)
				}
			}
		}
	}
}

// Prove refuses a log that was made from another file, has different members, or has a gap in its positions.
func TestProveRefusesMismatchedLog(t *testing.T) {
	s := filled(t)
	f := snapshotOf(t, s)
	entries, id := entriesOf(t, f, Options{Members: members(1)})
	for _, o := range []Options{{}, {Members: members(2)}, {Members: members(1), Bump: 3}} {
		if _, err := Prove(t.Context(), logOf(t, entries, id), f, o); !errors.Is(err, ErrDiffers) {
			t.Errorf("options %+v: got %v, want ErrDiffers", o, err)
		}
	}
	log := logOf(t, entries, id)
	if err := log.Scrub(t.Context(), []int64{3}); err != nil {
		t.Fatal(err)
	}
	if _, err := Prove(t.Context(), log, f, Options{Members: members(1)}); !errors.Is(err, ErrDiffers) {
		t.Errorf("log with a missing position: got %v, want ErrDiffers", err)
	}
	do(t, s, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: 3, Alarm: pb.AlarmType_NOSPACE})
	for _, r := range []any{
		&pb.LeaseGrantRequest{ID: 78, TTL: 5}, &pb.AuthRoleGrantPermissionRequest{Name: "reader", Perm: &authpb.Permission{Key: []byte("a")}},
		&pb.PutRequest{Key: []byte("more")},
	} {
		do(t, s, r)
		if _, err := Prove(t.Context(), logOf(t, entries, id), snapshotOf(t, s), Options{Members: members(1)}); !errors.Is(err, ErrDiffers) {
			t.Errorf("log from before %T: got %v, want ErrDiffers", r, err)
		}
	}
}

// Prove detects a missing entry by comparing the log with the file, even if the batch IDs were computed without that entry.
func TestProveDetectsMissingEntryWithValidBatchIDs(t *testing.T) {
	s := filled(t)
	f := snapshotOf(t, s)
	entries, _ := entriesOf(t, f, Options{Bump: 10})
	for i := range entries {
		if entries[i].Kind == mvcc.KindBarrier {
			// Skip barrier entries. They change no data, so only the batch IDs can reveal that one is missing.
			continue
		}
		altered := slices.Delete(slices.Clone(entries), i, i+1)
		log := memory.NewDatabase().Open()
		w := &writer{ctx: t.Context(), log: log}
		for _, e := range altered {
			if err := w.add(e); err != nil {
				t.Fatal(err)
			}
		}
		if err := w.flush(); err != nil {
			t.Fatal(err)
		}
		if _, err := Prove(t.Context(), log, f, Options{Bump: 10}); err == nil {
			t.Errorf("entry %d of %d, of kind %d, is missing", i+1, len(entries), entries[i].Kind)
		}
	}
}
