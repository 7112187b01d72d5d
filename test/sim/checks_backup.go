package sim

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/sim/load"
	"github.com/keelson-io/keelson/test/sim/moments"
)

// awaitUpload waits until the continuous backup ends at a revision. The store must stand still there. The result is the timeline.
func (w *world) awaitUpload(revision int64) (id string) {
	w.await(fmt.Sprint("the upload of revision ", revision), func() error {
		var ends []int64
		for timeline, span := range w.spans {
			if ends = append(ends, span.Last.Revision); span.Last.Revision == revision {
				id = timeline
			}
		}
		if !slices.Contains(ends, revision) {
			return fmt.Errorf("the backup ends at %v", ends)
		}
		return nil
	})
	if w.plan.share { // a share shows a file before its writer has synced the name
		w.must(w.share.Objects(w.folder()).WriteBack())
	}
	return id
}

// timelines yields all timelines of the continuous backup.
func (w *world) timelines(yield func(*archive.Timeline) bool) {
	catalog, err := archive.List(context.Background(), w.objects(w.folder()))
	w.must(err)
	for _, store := range catalog.Stores {
		for _, timeline := range store.Timelines {
			if !yield(timeline) {
				return
			}
		}
	}
}

// spans yields all spans of the continuous backup, with their timelines.
func (w *world) spans(yield func(string, source.Span) bool) {
	for timeline := range w.timelines {
		for _, span := range timeline.Spans {
			if !yield(timeline.ID.String(), source.Span{First: span.First, Last: span.Last}) {
				return
			}
		}
	}
}

func (w *world) backupHas(revision int64) bool {
	for _, span := range w.spans {
		if span.First.Revision <= revision && revision <= span.Last.Revision {
			return true
		}
	}
	return false
}

// checkMoments compares the backup with the last era.
func (w *world) checkMoments() {
	if !backedUp(w.plan) {
		return
	}
	w.awaitUpload(w.record.Last())
	w.checkBackup()
	if !w.plan.hosted {
		w.checkKeylessChange()
	}
}

// owned is the part of an era in which a store took the writes. Only a move makes that less than the whole era.
type owned struct {
	*load.Record
	from, upTo int64
}

func (o owned) First() int64 { return cmp.Or(o.from, o.Record.First()) }
func (o owned) Last() int64  { return cmp.Or(o.upTo, o.Record.Last()) }

// checkBackup is called when the backup has the store's last revision.
func (w *world) checkBackup() {
	if !backedUp(w.plan) {
		return
	}
	var early time.Duration
	if w.excused(earlyRemoval, !w.plan.trueClocks()) {
		early = w.plan.keepFor * 3 / 4
	}
	err := moments.Check(context.Background(), moments.Options{
		Place: w.objects(w.folder()), Model: owned{w.record, w.ownerFrom, w.ownerUpTo}, Seed: w.dice.seed(),
		Identities: []age.Identity{w.files.identity}, KeepFor: w.plan.keepFor, TrueClocks: w.plan.trueClocks(),
		ClockError: early, MayBeginTwice: func() bool { return w.excused(twoFirstBases, len(w.nodes) > 1) },
		MayHaveGaps: w.mayHaveGaps(), Reached: func(path string) { w.reach("backup: " + path) },
	})
	if err != nil {
		w.fail(promiseMoments, "%v", err)
	}
}

// checkKeylessChange demands that a change without a revision reaches the backup, although no write of a key follows.
func (w *world) checkKeylessChange() {
	n, name := pick(w.dice, w.members()...), fmt.Sprint("unused-", w.marks.Add(1))
	w.contents(n) // it is up to date afterwards
	before := n.store().Data.Index().End.Position
	if w.dice.chance(30) {
		w.insist("quota set /" + name + "/ --keys 1")
	} else {
		w.await("a new role", func() error {
			_, err := call(pb.NewAuthClient(n.conn).RoleAdd, &pb.AuthRoleAddRequest{Name: name})
			return unless(err, rpctypes.ErrGRPCRoleAlreadyExist.Error())
		})
	}
	w.await("the upload of "+name, func() error {
		for t := range w.timelines {
			if head := t.Head(); head != nil && head.Last.Revision == w.record.Last() && head.End.Position > before {
				return nil
			}
		}
		return fmt.Errorf("no timeline passes position %d", before)
	})
}

var lostSnapshots = regexp.MustCompile(`so (?:the snapshot of revision (\d+)|snapshots between revision (\d+) .* and revision (\d+)) `)

// namesMovedSnapshots reports whether a text of backup_lost names only snapshots that the operator has moved away.
func (w *world) namesMovedSnapshots(text string) bool {
	moved := []string{""}
	for name := range w.movedAway.Range {
		b, _ := destination.ParseSnapshotName(name.(string))
		moved = append(moved, fmt.Sprint(b.Revision))
	}
	m := lostSnapshots.FindStringSubmatch(text)
	return m != nil && !slices.ContainsFunc(m[1:], func(revision string) bool { return !slices.Contains(moved, revision) })
}
