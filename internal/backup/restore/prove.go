package restore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Summary summarizes a restored log.
type Summary struct {
	Revision int64 // the current revision
	Compact  int64 // the compact revision, -1 if there was no compaction
	Keys     int64 // the number of keys at Revision
	Rows     int64 // the number of key changes in the file
	Leases   int64
	Hash     uint32 // the result of HashKV at Revision
}

// ErrDiffers means that the restored log differs from the file.
var ErrDiffers = errors.New("what was restored differs from the file")

// Prove verifies a log that Write made from f with the same options. It reads the log as a server would, and compares the contents
// with f row by row. It also recomputes the batch IDs, to detect any changed bit. It reads the log twice, and keeps the index in
// memory. Nothing may write to the log meanwhile.
func Prove(ctx context.Context, log drivers.Log, f *etcdfile.File, o Options) (Summary, error) {
	p := prover{ctx: ctx, log: log, file: f, o: o}
	if o.Bump > 0 {
		r := mvcc.NewRestorer(0, func(e drivers.Entry) error {
			p.bump = append(p.bump, e)
			return nil
		})
		if err := r.Bump(f.Meta().Revision + o.Bump); err != nil {
			return Summary{}, err
		}
	}
	if err := p.load(); err != nil {
		return Summary{}, err
	}
	if err := p.rows(); err != nil {
		return Summary{}, err
	}
	if err := p.compareMetadata(); err != nil {
		return Summary{}, err
	}
	p.summary.Revision, p.summary.Compact, p.summary.Keys = p.last.Rev, p.last.Compact, p.last.Keys()
	return p.summary, nil
}

// prover compares a log with a file.
type prover struct {
	ctx  context.Context
	log  drivers.Log
	file *etcdfile.File
	o    Options

	bump     []drivers.Entry // the entries for Options.Bump, which are not in the file
	raised   int64           // the position of bump[0], once it is known
	unbumped *mvcc.Index     // index of the log without the entries for Options.Bump
	last     *mvcc.Index     // index of the whole log
	summary  Summary
}

func differs(format string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrDiffers, fmt.Sprintf(format, args...))
}

// scan reads the whole log.
func scan(ctx context.Context, log drivers.Log, values bool, fn func([]drivers.Entry) error) error {
	if followed, ok := log.(drivers.Followed); ok {
		_, err := followed.Load(ctx, values, fn)
		return err
	}
	return log.Scan(ctx, drivers.ScanOptions{Values: values}, fn)
}

// bumps reports whether e was added for Options.Bump. Such entries are consecutive in the log.
func (p *prover) bumps(e *drivers.Entry) bool {
	if p.raised == 0 && len(p.bump) > 0 && same(e, &p.bump[0]) {
		p.raised = e.Position
	}
	n := e.Position - p.raised
	return p.raised > 0 && n >= 0 && n < int64(len(p.bump)) && same(e, &p.bump[n])
}

func same(a, b *drivers.Entry) bool { return a.Kind == b.Kind && bytes.Equal(a.Meta, b.Meta) }

// load builds the indexes p.unbumped and p.last, and checks their revisions.
func (p *prover) load() error {
	// The few entries from the bump on wait in "rest", because they go into two indexes that share all keys.
	loader, next := mvcc.NewLoader(), int64(1)
	var rest []drivers.Entry
	err := scan(p.ctx, p.log, false, func(entries []drivers.Entry) error {
		for i := range entries {
			e := &entries[i]
			if e.Position != next {
				return differs("position %d is missing", next)
			}
			if next++; p.bumps(e) || rest != nil {
				rest = append(rest, drivers.Entry{Position: e.Position, Kind: e.Kind, Meta: bytes.Clone(e.Meta)})
			} else if err := loader.LoadLean(entries[i : i+1]); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	shared := loader.Finish(drivers.End{})
	last, unbumped := shared.Edit(false), shared.Edit(false)
	if err := last.Load(rest); err != nil {
		return err
	}
	if err := unbumped.Load(slices.DeleteFunc(rest, func(e drivers.Entry) bool { return p.bumps(&e) })); err != nil {
		return err
	}
	p.last, p.unbumped = last.Index(drivers.End{}), unbumped.Index(drivers.End{})
	m := p.file.Meta()
	rev, compact := m.Revision, m.Compact
	if p.unbumped.Rev != rev || p.unbumped.Compact != compact {
		return differs("it is at revision %d, compacted at %d, but the file is at %d, compacted at %d", p.unbumped.Rev, p.unbumped.Compact, rev, compact)
	}
	if p.o.Bump > 0 {
		rev += p.o.Bump
		compact = rev
	}
	if p.last.Rev != rev || p.last.Compact != compact {
		return differs("it is at revision %d, compacted at %d, but should be at %d, compacted at %d", p.last.Rev, p.last.Compact, rev, compact)
	}
	return nil
}

// rows compares each key change in the log with the corresponding row of the file.
func (p *prover) rows() error {
	next, stop := iter.Pull2(p.file.Rows())
	defer stop()
	d, h, again := mvcc.NewDump(p.unbumped), p.last.NewHasher(p.last.Rev), &writer{}
	compare := func(r *mvcc.Row) error {
		want, err, more := next()
		switch {
		case err != nil:
			return err
		case !more:
			return differs("revision %d.%d is not in the file", r.Main, r.Sub)
		case r.Main != want.Main || int64(r.Sub) != want.Sub || r.Tombstone != want.Tombstone || !bytes.Equal(r.KeyValue, want.KeyValue):
			return differs("row %d of the file, revision %v, was read back as revision %d.%d, or with other content", p.summary.Rows+1, want.Revision, r.Main, r.Sub)
		}
		p.summary.Rows++
		return nil
	}
	err := scan(p.ctx, p.log, true, func(entries []drivers.Entry) error {
		for i := range entries {
			e := &entries[i]
			if err := h.Add(e); err != nil {
				return err
			}
			if err := again.add(*e); err != nil {
				return err
			}
			if p.bumps(e) {
				continue
			}
			if err := d.Add(e, compare); err != nil {
				return err
			}
		}
		if p.o.Proved != nil {
			p.o.Proved(p.summary.Rows)
		}
		return nil
	})
	if err != nil {
		return err
	}
	if row, err, more := next(); more || err != nil {
		return errors.Join(err, differs("revision %v of the file is missing", row.Revision))
	}
	p.summary.Hash = h.Sum()
	if err := again.flush(); err != nil {
		return err
	}
	b, err := p.log.ReadIndex(p.ctx)
	if err == nil && b.End != again.end {
		err = differs("its entries differ from those that were written")
	}
	return err
}

// compareMetadata compares leases, alarms, quotas and authentication with the file, and the members with the options.
func (p *prover) compareMetadata() error {
	want, err := p.o.metadata(p.file.Meta())
	if err != nil {
		return err
	}
	got := p.last.Metadata()
	p.summary.Leases = int64(len(got.Leases))
	for _, what := range []struct {
		name string
		same bool
	}{
		{"leases", p.sameLeases(want.Leases)},
		{"alarms", slices.EqualFunc(got.Alarms, want.Alarms, func(a, b mvcc.Alarm) bool { return a.Member == b.Member && a.Type == b.Type })},
		{"quotas", slices.Equal(got.Quotas, want.Quotas)},
		{"users", slices.EqualFunc(got.Users, want.Users, func(a, b *authpb.User) bool { return proto.Equal(a, b) })},
		{"roles", slices.EqualFunc(got.Roles, want.Roles, func(a, b *authpb.Role) bool { return proto.Equal(a, b) })},
		{"auth revision", got.AuthRev == want.AuthRev},
		{"authentication", got.AuthEnabled == want.AuthEnabled},
		{"members", sameMembers(p.last, p.o.Members)},
	} {
		if !what.same {
			return differs("%s", what.name)
		}
	}
	return nil
}

func (p *prover) sameLeases(want []mvcc.Lease) bool {
	for i := range want {
		w := &want[i]
		if l := p.last.Lease(w.ID); l == nil || l.TTL != w.TTL || l.Remaining != w.Remaining {
			return false
		}
	}
	return p.summary.Leases == int64(len(want))
}

func sameMembers(ix *mvcc.Index, founders *mvcc.Bootstrap) bool {
	var want []*pb.Member
	if founders != nil {
		want = founders.Members
	}
	for i, m := range want {
		if got := ix.MemberByID(m.ID); got == nil || !proto.Equal(got.Member, m) || got.Founder() != (i == 0) || got.ClusterID != founders.ClusterID {
			return false
		}
	}
	return len(ix.Members()) == len(want)
}
