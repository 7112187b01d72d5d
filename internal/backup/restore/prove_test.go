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
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// entriesOf returns the entries that a restore makes from f, and the ID of the last batch.
func entriesOf(t *testing.T, f *etcdfile.File, o copying) (all []drivers.Entry, id drivers.BatchID) {
	t.Helper()
	log := memory.NewDatabase().Open()
	end, err := write(t, log, f, o)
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

// compareEntries compares a file with a log that has the given entries and valid batch IDs, as after a bug in the conversion.
func compareEntries(t *testing.T, entries []drivers.Entry, f *etcdfile.File, o copying) error {
	r := o.of(f)
	state, err := r.open(t.Context())
	assert.OK(t, err)
	c, err := newFileCopy(r, state)
	assert.OK(t, err)
	log := memory.NewDatabase().Open()
	return draftOn(log, log).Fill(t.Context(), func(w *datastore.Writer) (err error) {
		for _, e := range entries {
			err = errors.Join(err, w.Add(e))
		}
		return err
	}, func(log *datastore.Reader) error { return c.compare(t.Context(), log) })
}

// readBackFrom copies a file, and then reads another log back in place of the copy.
func readBackFrom(t *testing.T, log drivers.Log, f *etcdfile.File, o copying) error {
	return o.of(f).fill(t.Context(), draftOn(memory.NewDatabase().Open(), log))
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
	for _, o := range []copying{{}, {members: members(1)}, {bump: 1000}, {bump: 7, members: members(1)}} {
		var proved int64
		r, log := o.of(f), memory.NewDatabase().Open()
		r.Progress = func(_ string, rows, _ int64) { proved = rows }
		assert.OK(t, r.fill(t.Context(), draftOn(log, log)))
		got := r.result.Summary
		if proved != count {
			t.Errorf("%d rows were proven, of %d", proved, count)
		}
		summary := Summary{Revision: rev + o.bump, Compact: 200, Keys: keys, Rows: count, Leases: 1, Hash: want.Sum}
		if o.bump > 0 {
			summary.Compact = summary.Revision
			restored := serve(t, log)
			h, err := restored.HashKV(t.Context(), 0)
			if err != nil {
				t.Fatal(err)
			}
			summary.Hash = h.Sum
		}
		if got != summary {
			t.Errorf("bumped by %d: %+v, want %+v", o.bump, got, summary)
		}
	}
}

// The verification detects every missing, duplicated or altered entry.
func TestProveDiffers(t *testing.T) {
	slow.Test(t)
	f := snapshotOf(t, filled(t))
	for _, o := range []copying{{members: members(1)}, {bump: 1000}} {
		entries, id := entriesOf(t, f, o)
		check := func(what string, i int, altered []drivers.Entry) {
			t.Helper()
			if err := readBackFrom(t, logOf(t, altered, id), f, o); err == nil {
				t.Errorf("bumped by %d: entry %d of %d, of kind %d: %s", o.bump, i+1, len(entries), entries[i].Kind, what)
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

// The verification refuses a log that was made from another file, has different members, or has a gap in its positions.
func TestProveRefusesMismatchedLog(t *testing.T) {
	s := filled(t)
	f := snapshotOf(t, s)
	entries, id := entriesOf(t, f, copying{members: members(1)})
	for _, o := range []copying{{}, {members: members(2)}, {members: members(1), bump: 3}} {
		if err := compareEntries(t, entries, f, o); !errors.Is(err, datastore.ErrDiffers) {
			t.Errorf("options %+v: got %v, want ErrDiffers", o, err)
		}
	}
	log := logOf(t, entries, id)
	if err := log.Scrub(t.Context(), []int64{3}); err != nil {
		t.Fatal(err)
	}
	if err := readBackFrom(t, log, f, copying{members: members(1)}); !errors.Is(err, datastore.ErrDiffers) {
		t.Errorf("log with a missing position: got %v, want ErrDiffers", err)
	}
	do(t, s, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: 3, Alarm: pb.AlarmType_NOSPACE})
	for _, r := range []any{
		&pb.LeaseGrantRequest{ID: 78, TTL: 5}, &pb.AuthRoleGrantPermissionRequest{Name: "reader", Perm: &authpb.Permission{Key: []byte("a")}},
		&pb.PutRequest{Key: []byte("more")},
	} {
		do(t, s, r)
		if err := compareEntries(t, entries, snapshotOf(t, s), copying{members: members(1)}); !errors.Is(err, datastore.ErrDiffers) {
			t.Errorf("log from before %T: got %v, want ErrDiffers", r, err)
		}
	}
}

// The verification detects a missing entry by comparing the log with the file, even if the batch IDs were computed without that entry.
func TestProveDetectsMissingEntryWithValidBatchIDs(t *testing.T) {
	s := filled(t)
	f := snapshotOf(t, s)
	entries, _ := entriesOf(t, f, copying{bump: 10})
	for i := range entries {
		if entries[i].Kind == mvcc.KindBarrier {
			// Skip barrier entries. They change no data, so only the batch IDs can reveal that one is missing.
			continue
		}
		altered := slices.Delete(slices.Clone(entries), i, i+1)
		if err := compareEntries(t, altered, f, copying{bump: 10}); err == nil {
			t.Errorf("entry %d of %d, of kind %d, is missing", i+1, len(entries), entries[i].Kind)
		}
	}
}
