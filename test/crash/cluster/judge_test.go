package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/keelson-io/keelson/test/conformance/history"
	"github.com/keelson-io/keelson/test/crash/lab"
	"github.com/keelson-io/keelson/test/crash/linear"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// checkTimeout limits the linearizability check.
const checkTimeout = 2 * time.Minute

func (d *drill) finish() {
	d.t.Helper()
	if err := d.verify(); err != nil {
		d.t.Errorf("-seed=%d: %v", d.seed, err)
	}
}

// verify compares the members, stops the watchers and checks the history.
func (d *drill) verify() error {
	d.t.Helper()
	began := time.Now()
	errs := []error{d.settle(), d.checkHashes(), d.checkMemberLists(), d.alive(), d.until("the leases", func(ctx context.Context) error { return d.checkLeases(ctx, d.up()[0]) })}
	d.stop()
	d.watching.Wait()
	d.recorder.Served()
	for _, err := range d.cancelled {
		d.t.Log("the server cancelled a watch:", err)
	}
	ops := d.recorder.Ops()
	if d.full {
		// Treat requests that failed with "no space" as never sent. If such a request did take effect, the checks fail.
		ops = withoutError(ops, rpctypes.ErrGRPCNoSpace)
	}
	errs = append(errs, d.checkCounts(), goesBack(ops, len(d.members), d.began))
	settled := time.Since(began)
	// Put the watcher with the highest revision first, because the checks use the first watcher as the reference.
	views := slices.Clone(d.views)
	slices.SortStableFunc(views, func(a, b *history.View) int { return cmp.Compare(b.Reached(), a.Reached()) })
	// Skip the watchers of removed members: they saw only the start of the history.
	errs = append(errs, history.Check(ops, slices.DeleteFunc(views, func(v *history.View) bool { return v.Reached() < views[0].Reached() && d.memberRemoved(v) })))
	// For linear.Check, treat requests that failed with "no leader" as never sent. history.Check above must still see those requests,
	// because a lease grant that failed in this way explains a later "lease not found" error.
	v, err := linear.Check(withoutError(ops, rpctypes.ErrGRPCNoLeader), views[0].Events(), checkTimeout)
	if v != nil {
		d.t.Logf("settled in %v; judged, with %d of %d requests perhaps done, in %v", settled.Round(time.Millisecond), v.Open, v.Calls, (time.Since(began) - settled).Round(time.Millisecond))
		if !d.stale {
			d.savePage(v.Page)
		}
	}
	return errors.Join(append(errs, err)...)
}

// withoutError returns a copy of ops, without the requests that failed with the given error.
func withoutError(ops []*history.Op, with error) []*history.Op {
	return slices.DeleteFunc(slices.Clone(ops), func(op *history.Op) bool { return history.Is(op.Err, with) })
}

// memberRemoved reports whether the watcher's member has left the cluster.
func (d *drill) memberRemoved(v *history.View) bool {
	n := slices.Index(d.views, v) / 2
	return n < len(d.members) && !d.members[n].up
}

// checkHashes compares the members' hashes at one revision.
func (d *drill) checkHashes() error {
	var first *pb.HashKVResponse
	rev := d.views[2*d.up()[0]].Reached()
	for _, n := range d.up() {
		err := d.until(fmt.Sprintf("the hash of member %d", n), func(ctx context.Context) error {
			h, err := pb.NewMaintenanceClient(d.conn(n)).HashKV(ctx, &pb.HashKVRequest{Revision: rev})
			if err != nil {
				return err
			}
			first = cmp.Or(first, h)
			return sameHash(first, h)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func sameHash(a, b *pb.HashKVResponse) error {
	if a.Hash != b.Hash || a.CompactRevision != b.CompactRevision || a.HashRevision != b.HashRevision {
		return fmt.Errorf("one member has the hash %v, another one %v", a, b)
	}
	return nil
}

// checkMemberLists checks that every member lists exactly the running members.
func (d *drill) checkMemberLists() error {
	var want []string
	for _, n := range d.up() {
		want = append(want, fmt.Sprintf("%s %s %s", d.members[n].Name, d.members[n].PeerURL, d.members[n].URL()))
	}
	return d.each(d.up(), func(n int) error {
		return d.until(fmt.Sprintf("the list of members at %d", n), func(ctx context.Context) error {
			r, err := pb.NewClusterClient(d.conn(n)).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
			if err != nil {
				return err
			}
			return sameMembers(r.Members, want)
		})
	})
}

// sameMembers checks that the members are voters with the wanted names and URLs.
func sameMembers(members []*pb.Member, want []string) error {
	var got []string
	for _, m := range members {
		line := fmt.Sprintf("%s %s %s", m.Name, first(m.PeerURLs), first(m.ClientURLs))
		if m.IsLearner {
			line += " learner"
		}
		got = append(got, line)
	}
	slices.Sort(got)
	want = slices.Sorted(slices.Values(want))
	if !slices.Equal(got, want) {
		return fmt.Errorf("members %q, want %q", got, want)
	}
	return nil
}

func first(all []string) string {
	if len(all) != 1 {
		return fmt.Sprint(all)
	}
	return all[0]
}

// checkCounts logs the request counts. It returns an error if too few requests succeeded, or if a request did not end in time.
func (d *drill) checkCounts() error {
	var ok, unknown, refused int
	var errs []error
	for _, op := range d.recorder.Ops() {
		switch {
		case op.Unknown:
			unknown++
		case op.Err != nil:
			refused++
		default:
			ok++
		}
		if op.Late {
			errs = append(errs, fmt.Errorf("request did not end in time: %v", op))
		}
	}
	d.t.Logf("%d requests answered, %d without an answer, %d refused; %d events; streams of watches broken, by member: %v",
		ok, unknown, refused, len(d.views[0].Events()), d.broken)
	if least := d.rounds * progressRevisions; ok < least {
		errs = append(errs, fmt.Errorf("got %d answers, want at least %d", ok, least))
	}
	return errors.Join(errs...)
}

// goesBack returns an error if the revision went backwards between two answers of the same server process.
// It skips requests that overlap a restart. It looks only at revisions, because history.Check verifies the content of all answers.
func goesBack(ops []*history.Op, members int, began [][]time.Duration) error {
	type life struct{ n, of int }
	lives := map[life][]*history.Op{}
	for _, op := range ops {
		n := op.Server % members
		at := func(moment time.Duration) int {
			i, _ := slices.BinarySearch(began[n], moment)
			return i
		}
		if op.Revision() != 0 && at(op.Begin) == at(op.End) {
			l := life{at(op.Begin), n}
			lives[l] = append(lives[l], op)
		}
	}
	var errs []error
	for _, ops := range lives {
		ends := slices.Clone(ops)
		slices.SortFunc(ends, func(a, b *history.Op) int { return cmp.Compare(a.End, b.End) })
		slices.SortFunc(ops, func(a, b *history.Op) int { return cmp.Compare(a.Begin, b.Begin) })
		var known *history.Op
		for _, op := range ops {
			for len(ends) > 0 && ends[0].End < op.Begin {
				if known == nil || ends[0].Revision() > known.Revision() {
					known = ends[0]
				}
				ends = ends[1:]
			}
			if known != nil && op.Revision() < known.Revision() {
				errs = append(errs, fmt.Errorf("revision %d, after the same process has shown revision %d:\n%v\n%v", op.Revision(), known.Revision(), known, op))
			}
		}
	}
	return errors.Join(errs[:min(len(errs), 10)]...)
}

// saveArtifacts writes the history and the logs to a directory that outlives the test.
func (d *drill) saveArtifacts() {
	dir, err := os.MkdirTemp(lab.Outside(), "keelson-cluster-")
	if err != nil {
		d.t.Error(err)
		return
	}
	var text []byte
	for _, op := range d.recorder.Ops() {
		text = fmt.Appendln(text, op)
	}
	if len(d.views) > 0 {
		for i, e := range d.views[0].Events() {
			text = fmt.Appendln(text, i, e)
		}
	}
	errs := []error{os.WriteFile(filepath.Join(dir, "history.txt"), text, 0o600)}
	for _, m := range d.members {
		if b, err := os.ReadFile(m.Log); err == nil { // a member that never started has no log
			errs = append(errs, os.WriteFile(filepath.Join(dir, m.Name+".log"), b, 0o600))
		}
	}
	d.t.Errorf("the history and the members' logs are in %s (%v)", dir, errors.Join(errs...))
}

// savePage saves the HTML page on which the linearizability checker shows a failure. It does nothing if page is nil.
func (d *drill) savePage(page []byte) {
	if page == nil {
		return
	}
	f, err := os.CreateTemp(lab.Outside(), "keelson-cluster-*.html")
	if err != nil {
		d.t.Error(err)
		return
	}
	_, err = f.Write(page)
	d.t.Errorf("porcupine's page is %s (%v)", f.Name(), errors.Join(err, f.Close()))
}
