package cluster_test

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// headerOf returns the header of a linearizable read.
func headerOf(s *nt.Site, i int) (h *pb.ResponseHeader) {
	s.Call(i, "a read", func(ctx context.Context, conn *grpc.ClientConn) error {
		r, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		h = r.GetHeader()
		return err
	})
	return h
}

func wantAbove(t *testing.T, now, seen *pb.ResponseHeader) {
	t.Helper()
	if now.ClusterId != seen.ClusterId || now.Revision <= seen.Revision || now.RaftTerm <= seen.RaftTerm {
		t.Fatalf("clients have seen {%v}, and now get {%v}", seen, now)
	}
}

// resume opens a watch after a revision. The result waits for the response that follows its creation.
func resume(t *testing.T, s *nt.Site, i int, after int64) (next func() *pb.WatchResponse) {
	t.Helper()
	stream, err := pb.NewWatchClient(nt.PlainConn(t, s.Clients[i][len("http://"):])).Watch(nt.Patient(t))
	assert.OK(t, err)
	create := &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: after + 1}
	assert.OK(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	next = func() *pb.WatchResponse { return nt.Must[*pb.WatchResponse](t)(stream.Recv()) }
	next()
	return next
}

func wantCompacted(t *testing.T, r *pb.WatchResponse) {
	t.Helper()
	if !r.Canceled || r.CompactRevision == 0 {
		t.Fatalf("the watch gets {%v}, want the end by a compaction", r)
	}
}

// backedUp is a site whose servers can all be put back to their first write.
type backedUp struct {
	*nt.Site
	t     *testing.T
	place string
}

func newBackedUp(t *testing.T, count int, kind string) backedUp {
	place := filepath.Join(t.TempDir(), "backups")
	assert.OK(t, os.Mkdir(place, 0o700))
	s := backedUp{nt.NewSite(t, count, "--backup-to="+place, kind).Found(), t, place}
	s.Put(0, "first")
	s.awaitBackup()
	s.Stop(s.All()...)
	for _, dir := range s.Dir {
		copyDir(t, dir, dir+".image")
	}
	s.Start(s.All()...)
	return s
}

const (
	continuously = "--backup-continuous=1s"
	bySnapshots  = "--backup-schedule=* * * * *"
)

func (s backedUp) awaitBackup() {
	revision := headerOf(s.Site, 0).Revision
	if s.Flags[1] == continuously {
		time.Sleep(2 * time.Second) // a change of users makes no revision
		nt.AwaitBackup(s.t, s.place, revision)
		return
	}
	time.Sleep(time.Minute)
	await.Until(s.t, "a snapshot", func() bool {
		all, _ := destination.NewReadDir(s.place).List(s.t.Context())
		for _, b := range all {
			if b.Revision == revision {
				return true
			}
		}
		return false
	})
}

// goOn makes revisions and terms that the images lack, and returns what clients have seen.
func (s backedUp) goOn() *pb.ResponseHeader {
	for _, key := range []string{"a", "b", "c"} {
		s.Put(0, key)
		s.restart()
	}
	s.awaitBackup()
	return headerOf(s.Site, 0)
}

func (s backedUp) restart() {
	s.Stop(s.All()...)
	s.Start(s.All()...)
}

func (s backedUp) putImagesBack() {
	s.Stop(s.All()...)
	for _, dir := range s.Dir {
		copyDir(s.t, dir+".image", dir)
	}
}

func raisedAtStart(count int, kind string) func(*testing.T) {
	return func(t *testing.T) {
		s := newBackedUp(t, count, kind)
		seen := s.goOn()
		s.putImagesBack()
		s.Start(s.All()...)
		first := s.Put(count-1, "next")
		if first <= seen.Revision {
			t.Fatalf("the first write gets revision %d, but clients have seen %d", first, seen.Revision)
		}
		for _, i := range s.All() {
			wantAbove(t, headerOf(s.Site, i), seen)
			wantCompacted(t, resume(t, s.Site, i, seen.Revision)())
		}
		s.WantKeys("first next", 0)

		s.awaitBackup()
		seen = headerOf(s.Site, 0)
		s.restart()
		if second := s.Put(0, "again"); second != first+1 {
			t.Fatalf("after a restart revision %d follows %d: the store was raised twice", second, first)
		}
		wantAbove(t, headerOf(s.Site, 0), seen)

		s.awaitBackup()
		seen = headerOf(s.Site, 0)
		s.putImagesBack()
		s.Start(s.All()...)
		s.Put(0, "next")
		wantAbove(t, headerOf(s.Site, 0), seen)
	}
}

// The store passes the lost revisions before it can ask, so only the lineage shows the loss.
func raisedLate(kind string) func(*testing.T) {
	return func(t *testing.T) {
		s := newBackedUp(t, 1, kind)
		seen := s.goOn()
		s.putImagesBack()
		assert.OK(t, os.Rename(s.place, s.place+".away"))
		assert.OK(t, os.WriteFile(s.place, nil, 0o600))
		s.Start(0)
		var last int64
		for last <= seen.Revision {
			last = s.Put(0, "unaware")
		}
		synced := resume(t, s.Site, 0, last)
		assert.OK(t, os.Remove(s.place))
		assert.OK(t, os.Rename(s.place+".away", s.place))
		time.Sleep(2 * time.Minute)
		wantCompacted(t, synced())
		wantAbove(t, headerOf(s.Site, 0), seen)
	}
}

func onlySettingsAreLost(kind string, report condition.Name) func(*testing.T) {
	return func(t *testing.T) {
		s := newBackedUp(t, 1, kind)
		s.Call(0, "a new user", func(ctx context.Context, conn *grpc.ClientConn) error {
			_, err := pb.NewAuthClient(conn).UserAdd(ctx, &pb.AuthUserAddRequest{Name: "u", Options: &authpb.UserAddOptions{NoPassword: true}})
			return err
		})
		s.restart()
		s.awaitBackup()
		seen := headerOf(s.Site, 0)
		s.putImagesBack()
		s.Start(0)
		s.AwaitCondition(report, 1, 0)
		await.Until(t, "a term above those that clients have seen", func() bool { return headerOf(s.Site, 0).RaftTerm > seen.RaftTerm })
		if next := s.Put(0, "next"); next != seen.Revision+1 {
			t.Fatalf("revision %d follows %d, although no revision was lost", next, seen.Revision)
		}
	}
}

// A clone is behind, and so raises itself. Production must not answer that, now or after a restart.
func cloneRaisesOnlyItself(t *testing.T) {
	s := newBackedUp(t, 1, continuously)
	seen := s.goOn()
	clone := nt.NewSite(t, 1, s.Flags...)
	copyDir(t, s.Dir[0]+".image", clone.Dir[0])
	clone.Start(0)
	nt.AwaitBackup(t, s.place, clone.Put(0, "cloned"))
	s.AwaitCondition(condition.BackupRival, 1, 0)
	clone.Stop(0)
	s.AwaitCondition(condition.BackupRival, 0, 0)
	s.restart()
	if next := s.Put(0, "next"); next != seen.Revision+1 {
		t.Fatalf("revision %d follows %d in a store that never went back", next, seen.Revision)
	}
}

// The server boots before its share is mounted, and begins a backup in the empty directory.
func shareIsMountedLate(kind string) func(*testing.T) {
	return func(t *testing.T) {
		s := newBackedUp(t, 1, kind)
		seen := s.goOn()
		s.putImagesBack()
		assert.OK(t, os.Rename(s.place, s.place+".away"))
		assert.OK(t, os.Mkdir(s.place, 0o700))
		s.Start(0)
		s.awaitBackup()
		assert.OK(t, os.RemoveAll(s.place))
		assert.OK(t, os.Rename(s.place+".away", s.place))
		time.Sleep(2 * time.Minute)
		wantAbove(t, headerOf(s.Site, 0), seen)
	}
}

// A clone leaves a snapshot far above production. Production has made one of its own since, so a restart raises nothing.
func snapshotOfAClone(t *testing.T) {
	s := newBackedUp(t, 1, bySnapshots)
	seen := s.goOn()
	clone := backedUp{nt.NewSite(t, 1, s.Flags[0], "--backup-schedule=@every 7s"), t, s.place}
	copyDir(t, s.Dir[0]+".image", clone.Dir[0])
	clone.Start(0)
	clone.Put(0, "cloned")
	time.Sleep(15 * time.Second)
	clone.Stop(0)
	s.AwaitCondition(condition.BuriedSnapshot, 1, 0)
	time.Sleep(3 * time.Minute)
	s.restart()
	if next := s.Put(0, "next"); next != seen.Revision+1 {
		t.Fatalf("revision %d follows %d in a store that never went back", next, seen.Revision)
	}
}

// Two members with --initial-cluster go back. The third has more entries than their leader, which ignores it.
func staticMajorityWentBack(t *testing.T) {
	s := nt.NewSite(t, 3)
	stops := make([]func(), 3)
	start := func(members ...int) {
		for _, i := range members {
			_, stops[i] = s.StartOne(t, i)
		}
	}
	stop := func(members ...int) {
		for _, i := range members {
			stops[i]()
		}
	}
	start(0, 1, 2)
	s.Put(0, "first")
	stop(0, 1, 2)
	for _, dir := range s.Dir[:2] {
		copyDir(t, dir, dir+".image")
	}
	start(0, 1, 2)
	for range 100 {
		s.Put(2, "lost")
	}
	seen := headerOf(s, 2)
	stop(0, 1, 2)
	for _, dir := range s.Dir[:2] {
		copyDir(t, dir+".image", dir)
	}
	leadAbove(t, s, start, stop)
	s.Put(0, "unaware")
	start(2)
	time.Sleep(30 * time.Second)
	raised := headerOf(s, 0)
	wantAbove(t, raised, seen)
	stop(0, 1)
	start(0, 1)
	time.Sleep(30 * time.Second)
	if now := headerOf(s, 0); now.Revision != raised.Revision {
		t.Fatalf("the next leader has raised revision %d to %d", raised.Revision, now.Revision)
	}
}

func majorityWentBack(t *testing.T) {
	s := nt.NewSite(t, 3).Found()
	s.Put(0, "first")
	s.WantKeys("first", 0, 1)
	s.Stop(0, 1, 2)
	for _, dir := range s.Dir[:2] {
		copyDir(t, dir, dir+".image")
	}
	s.Start(0, 1, 2)
	s.Put(2, "lost")
	s.Put(2, "lost too")
	seen := headerOf(s, 2)
	s.Stop(0, 1, 2)
	for _, dir := range s.Dir[:2] {
		copyDir(t, dir+".image", dir)
	}
	s.Start(0, 1)
	s.Put(0, "unaware")
	s.Start(2)
	awaitSuperseded(t, s, 2)
	await.Until(t, "a raise", func() bool { return headerOf(s, 0).Revision > lineage.UnattendedDistance })
	wantAbove(t, headerOf(s, 1), seen)
	wantCompacted(t, resume(t, s, 1, seen.Revision)())
}

// The old copy raises itself while it is cut off, and writes nothing. Its clients then remember higher numbers than the cluster has.
func formerMemberHadRaised(t *testing.T) {
	s := nt.NewSite(t, 3, "--initial-size=1", "--backup-to="+t.TempDir(), continuously)
	_, stop := s.First(1).StartOne(t, 0, s.Flags[1:]...)
	nt.AwaitBackup(t, s.Flags[1][len("--backup-to="):], s.Put(0, "first"))
	stop()
	copyDir(t, s.Dir[0], s.Dir[0]+".image")
	s.Start(0, 1, 2)
	resizeSite(s, 3)
	s.AwaitCluster(0, 1, 2)
	nt.AwaitBackup(t, s.Flags[1][len("--backup-to="):], s.Put(1, "grown"))
	s.Stop(0)
	s.Put(1, "without n0")
	copyDir(t, s.Dir[0]+".image", s.Dir[0])
	_, stop = s.First(1).StartOne(t, 0, s.Flags[1:]...) // without --peers it meets nobody
	seen := headerOf(s, 0)
	stop()
	if seen.Revision < lineage.UnattendedDistance {
		t.Fatalf("the old copy is at revision %d", seen.Revision)
	}
	s.Start(0)
	s.AwaitCluster(0, 1, 2)
	await.Until(t, "the old copy to rejoin", func() bool { return headerOf(s, 0).Revision > seen.Revision })
	wantAbove(t, headerOf(s, 1), seen)
	s.WantKeys("first grown without n0", 0)
}

func raftLogWasCut(t *testing.T) {
	s := nt.NewSite(t, 1).Found()
	s.Stop(0)
	copyDir(t, s.Dir[0], s.Dir[0]+".image")
	s.Start(0)
	s.Put(0, "lost")
	s.Put(0, "lost too")
	seen := headerOf(s, 0)
	s.Stop(0)
	note := datadir.Committed.Beside(datadir.Dirs{DataDir: s.Dir[0]}.RaftDir())
	committed := nt.Must[[]byte](t)(os.ReadFile(note))
	copyDir(t, s.Dir[0]+".image", s.Dir[0])
	assert.OK(t, os.WriteFile(note, committed, 0o600))
	s.Start(0)
	first := s.Put(0, "next")
	wantAbove(t, headerOf(s, 0), seen)
	s.Stop(0)
	s.Start(0)
	s.AwaitCondition(condition.WritesLost, 1, 0)
	if second := s.Put(0, "again"); second != first+1 {
		t.Fatalf("after a restart revision %d follows %d: the store was raised twice", second, first)
	}
}

// The lost majority has held elections that the survivor never saw. Raft's own term must follow, because earlier releases show that one.
func recoveryPassesLostTerms(t *testing.T) {
	s := nt.NewSite(t, 3).Found()
	s.Put(0, "first")
	s.WantKeys("first", 0)
	s.Stop(0)
	for range 4 {
		s.Stop(1, 2)
		s.Start(1, 2)
		s.Put(1, "lost")
	}
	seen := headerOf(s, 1)
	s.Empty(1, 2)
	s.Start(0)
	s.AwaitLog(0, "finds no quorum")
	order(t, s, datadir.RecoverWithLoss, 0)
	s.Start(1, 2)
	s.AwaitCluster(0, 1, 2)
	recovered := headerOf(s, 1)
	wantAbove(t, recovered, seen)
	if recovered.RaftTerm <= uint64(recovered.Revision) {
		t.Errorf("Raft has not left its low term: {%v}", recovered)
	}
}

// The same peer URL and token give a standby the cluster ID of its source.
func standbyWithTheSameID(t *testing.T) {
	source, standby := nt.NewSite(t, 1), nt.NewSite(t, 1)
	standby.Peers = source.Peers // a single server does not open that port
	for range 4 {
		n, stop := source.StartOne(t, 0)
		nt.AwaitReady(t, n)
		stop()
	}
	source.StartOne(t, 0)
	source.Put(0, "first")
	seen := headerOf(source, 0)
	for range 2 {
		_, stop := standby.StartOne(t, 0, "--standby-of="+source.Clients[0])
		standby.Put(0, "passed on")
		if now := headerOf(standby, 0); now.ClusterId != seen.ClusterId || now.RaftTerm < seen.RaftTerm {
			t.Fatalf("the source shows {%v}, and the standby {%v}", seen, now)
		}
		time.Sleep(time.Second)
		stop()
	}
	standby.StartOne(t, 0)
	if term := termOf(standby, 0); term <= seen.RaftTerm {
		t.Fatalf("without its source the standby has term %d, but clients have seen %d", term, seen.RaftTerm)
	}
}

// Members with --initial-cluster get their former IDs.
func restoredIfEmpty(t *testing.T) {
	place := t.TempDir()
	s := nt.NewSite(t, 3)
	start := func() (servers []*nt.Starting) {
		for i := range s.Names {
			opts := nt.Must[config.Options](t)(s.Options(i, config.ClusterStateNew, "--backup-to="+place, continuously, "--restore-if-empty"))
			servers = append(servers, nt.Begin(t, opts))
		}
		for _, server := range servers {
			server.Ready(t)
		}
		return servers
	}
	var seen *pb.ResponseHeader
	for round := range 5 {
		servers := start()
		nt.AwaitBackup(t, place, s.Put(0, "k"))
		if round > 0 {
			wantAbove(t, headerOf(s, 2), seen)
		}
		seen = headerOf(s, 0)
		for _, server := range servers {
			assert.OK(t, server.Stop())
		}
		if round >= 2 {
			s.Empty(0, 1, 2)
		}
	}
}

func TestNumbersNeverFall(t *testing.T) {
	slow.Test(t)
	bubble.Each(t, map[string]func(*testing.T){
		"one server, continuous":            raisedAtStart(1, continuously),
		"one server, snapshots":             raisedAtStart(1, bySnapshots),
		"three members":                     raisedAtStart(3, continuously),
		"the backup answers late":           raisedLate(continuously),
		"the snapshots are listed late":     raisedLate(bySnapshots),
		"only a user is lost":               onlySettingsAreLost(continuously, condition.BuriedWrites),
		"only a snapshot has the user":      onlySettingsAreLost(bySnapshots, condition.BuriedSnapshot),
		"a clone":                           cloneRaisesOnlyItself,
		"a clone's snapshot":                snapshotOfAClone,
		"the share is mounted late":         shareIsMountedLate(continuously),
		"the same with snapshots":           shareIsMountedLate(bySnapshots),
		"a member without --peers shows it": staticMajorityWentBack,
		"a peer shows the loss":             majorityWentBack,
		"a former member had raised alone":  formerMemberHadRaised,
		"the Raft log was cut":              raftLogWasCut,
		"a recovery":                        recoveryPassesLostTerms,
		"a standby with its source's ID":    standbyWithTheSameID,
		"--restore-if-empty, twice":         restoredIfEmpty,
	})
}
